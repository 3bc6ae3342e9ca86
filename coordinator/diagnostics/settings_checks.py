"""`doctor`'s checks of the repository and the cluster file that the settings name."""

from __future__ import annotations

import os
from collections.abc import Sequence
from datetime import timedelta

from cw_snapshot.coordinator.config.input_files import first_errors
from cw_snapshot.coordinator.config.open_repository import open_repository, repository_name
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.errors import CwError, SystemFailedError
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.storage.errors import KeyNeededError, RepositoryNotFoundError


def check_repository(settings: Settings) -> Finding:
    """Open the configured repository with the configured keys. Nothing is written."""
    name = repository_name(settings)
    if name is None:
        if settings.cluster is None:
            return Finding("repository", Severity.OK, "no repository is configured; commands need --repo")
        what = "the cluster has no repository configured, so a take without --repo fails"
        fix = (
            "set CW_SNAPSHOT_REPOSITORY to a bucket or folder that all nodes reach, "
            "and run `cw-snapshot repo init`"
        )
        return Finding("repository", Severity.WARNING, what, fix=fix)
    try:
        open_repository(settings)
    except KeyNeededError:
        what = f"repository {name} is encrypted; commands will ask for its passphrase"
        return Finding("repository", Severity.OK, what)
    except RepositoryNotFoundError as error:  # `repo init` may be the user's next command
        return _finding("repository", Severity.WARNING, error)
    except (CwError, OSError) as error:
        return _finding("repository", Severity.REFUSAL, error)
    return Finding("repository", Severity.OK, f"repository {name} can be opened")


def check_cluster(
    settings: Settings, nodes: Sequence[str] = (), limit: timedelta | None = None
) -> list[Finding]:
    """Read the configured cluster file. As root, also check its nodes, and the network to them.

    :param nodes: check only these.
    :param limit: how long a node may take for an answer, if not as long as usual.
    """
    if settings.cluster is None:
        return []
    from cw_snapshot.coordinator.cluster.agents import CALL_TIMEOUT, Cluster  # gRPC is slow to import
    from cw_snapshot.coordinator.diagnostics.cluster_checks import check_nodes
    from cw_snapshot.coordinator.diagnostics.restored_flows import check_flows
    from cw_snapshot.coordinator.schedulers.membership import Membership

    try:
        cluster = Cluster.load(settings.cluster)
        membership = Membership.of(settings)
    except CwError as error:
        return [_finding("cluster-file", Severity.REFUSAL, error)]
    what = f"cluster file {settings.cluster} lists {len(cluster.nodes)} node(s)"
    findings = [Finding("cluster-file", Severity.OK, what)]
    if membership.file and membership.file.warnings:
        evidence = "; ".join(first_errors(membership.file.warnings))
        fix = "correct them"
        findings.append(
            Finding("cluster-file", Severity.WARNING, "the cluster file has mistakes", evidence, fix)
        )

    if os.geteuid() == 0:
        store_findings = check_store(settings)
        findings += store_findings
        listing = membership.listing()
        # If the store has failed, the listing's problems would only repeat that.
        if all(finding.severity is not Severity.REFUSAL for finding in store_findings):
            findings += [Finding("cluster-nodes", Severity.WARNING, problem) for problem in listing.problems]
        out_of_service = [node.node for node in listing.nodes if node.off or node.drained]
        chosen_nodes = cluster.only(nodes or cluster.nodes)
        findings += check_nodes(chosen_nodes, settings.repository, out_of_service, limit or CALL_TIMEOUT)
        findings += check_flows(settings.cluster, nodes=nodes)
    return findings


def check_job_leases(settings: Settings, *, fix: bool) -> list[Finding]:
    """As root, check the witnesses of the jobs that have a lease.

    :param fix: send each lease to the witnesses that have missed it.
    """
    if settings.cluster is None or os.geteuid() != 0:
        return []
    from cw_snapshot.coordinator.cluster.agents import Cluster  # gRPC is slow to import
    from cw_snapshot.coordinator.diagnostics.lease_checks import check_leases
    from cw_snapshot.coordinator.records.jobs.cluster import ClusterJobStore

    try:
        return check_leases(ClusterJobStore.of(settings).active(), Cluster.load(settings.cluster), fix=fix)
    except (CwError, OSError):  # `check_cluster` says why the cluster file or the store can't be read
        return []


def check_store(settings: Settings) -> list[Finding]:
    """Examine the cluster store, if the cluster file names one."""
    from cw_snapshot.coordinator.records.store.opening import open_shared_store

    try:
        store = open_shared_store(settings)
    except CwError as error:
        return [_finding("cluster-store", Severity.REFUSAL, error)]
    if store is None:
        return []
    health = store.health()
    findings = []
    if health.usable:
        findings.append(
            Finding("cluster-store", Severity.OK, f"the cluster store, {store.name}: {health.summary}")
        )
    elif not health.failures:  # otherwise the failures below say why
        what = f"the cluster store, {store.name}, can't be used"
        fix = "see docs/guides/cluster-store.md. Running jobs go on without the cluster store."
        findings.append(Finding("cluster-store", Severity.REFUSAL, what, health.summary, fix))
    findings += [Finding("cluster-store", Severity.REFUSAL, failure) for failure in health.failures]
    findings += [Finding("cluster-store", Severity.WARNING, warning) for warning in health.warnings]
    return findings


def _finding(code: str, severity: Severity, error: CwError | OSError) -> Finding:
    error = SystemFailedError(error) if isinstance(error, OSError) else error
    return Finding(code, severity, error.message, "; ".join(error.evidence), error.fix)
