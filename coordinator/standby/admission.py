"""The checks on a standby's request: a container gets one job in its life, and never another owner's."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from cw_snapshot.coordinator.config.open_repository import open_repository
from cw_snapshot.coordinator.records.jobs import start_findings
from cw_snapshot.coordinator.records.jobs.ids import NameNotYoursError, id_prefixes, is_named_for
from cw_snapshot.coordinator.records.jobs.standbys import Standby
from cw_snapshot.coordinator.records.jobs.user_view import blocks_id
from cw_snapshot.coordinator.records.owners import owner_of, owner_of_commit
from cw_snapshot.coordinator.standby.client import StandbyClient
from cw_snapshot.coordinator.standby.job_ids import may_claim
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.containers.preflight_checks import hard_refusals
from cw_snapshot.snapshot.findings import Finding
from cw_snapshot.storage.catalog.repository import Repository


class ContainerJobIdTakenError(CwError):
    """The job id {job} is in use by another owner; this container belongs to {owner}.

    Fix: choose another --job-id.
    """

    code = "job-id-taken"
    exit_code = ExitCode.NOT_PERMITTED


class ContainerHasJobError(CwError):
    """This container belongs to job {bound}, so it can't start or restore {job}.

    Fix: start one container for each job.
    """

    code = "container-has-job"
    exit_code = ExitCode.NOT_PERMITTED


class StandaloneAgentError(CwError):
    """This node's agent knows no other nodes, so it can't serve a job of {trees} containers.

    Fix: start every agent with --node, --listen and the setting `cluster` (docs/guides/containers.md).
    """

    code = "agent-alone"
    exit_code = ExitCode.REFUSED


class ContainerUnprotectableError(CwError):
    """A job in this container could never be saved, so it was not started.

    Fix: see each finding, or run the command without cw-standby.
    """

    code = "container-unprotectable"
    exit_code = ExitCode.REFUSED


def admit(caller: StandbyClient) -> None:
    """Check that this node may start or restore the job that a standby asks for.

    :raises ContainerHasJobError, ContainerJobIdTakenError: the container has another job, or the job id
        another owner.
    :raises StandaloneAgentError: the job has several containers, and this agent knows no other nodes.
    :raises ContainerUnprotectableError: a job in this container could never be taken.
    :raises NameNotYoursError: the job's id lacks its owner's prefix.
    :raises StartRefusedError: there are preflight findings, and the setting `strict_start` is on.
    """
    job = caller.job
    owner = caller.container.owner
    # A pod that our webhook has wrapped is bound to its workload (`run`), not to a job id: the workload gets
    # a new job id each time that it starts from the beginning.
    job_or_run = caller.request.run or job
    # `bind` returns the first name that this container has ever asked for.
    bound = caller.standbys.bind(caller.container.init, job_or_run)
    if bound != job_or_run:
        raise ContainerHasJobError(job=job, bound=bound)

    views = [store.find(job) for store in (caller.records, caller.store) if store.knows(job)]
    if any(blocks_id(record, owner) for record in (*views, caller.records.cluster.find(job)) if record):
        raise ContainerJobIdTakenError(job=job, owner=owner)
    if not _may_use_id(caller, (owner_of(view.record) for view in views)):
        raise NameNotYoursError(
            prefix=f"{id_prefixes(caller.container.uid)[0]}.", option="--job-id", name=job
        )

    containers = max(caller.request.trees, caller.request.tree + 1)
    is_in_cluster = caller.node and caller.settings.cluster
    if containers > 1 and not is_in_cluster:
        raise StandaloneAgentError(trees=containers)
    if caller.request.lease is not None:
        from cw_snapshot.coordinator.standby import container_lease  # gRPC is slow to import

        container_lease.check(caller, caller.request.lease)

    refusals = hard_refusals(caller.peer.pid)
    if refusals:
        raise ContainerUnprotectableError(evidence=list(map(str, refusals)))
    # Called only for the error that it raises under `strict_start`.
    start_findings.to_record(
        job, start_findings.from_record(caller.findings), strict=caller.settings.strict_start
    )


def _may_use_id(caller: StandbyClient, recorded_owners: Iterable[str]) -> bool:
    """Return whether the container's owner may use the job id that its standby asks for."""
    if may_claim(caller.container, caller.job):
        return True
    # An owner keeps an id that root has given it, or that it has used before. This node's records or the
    # repository's snapshots show that.
    owner = caller.container.owner
    if owner in recorded_owners:
        return True
    return owner in _owners(open_repository(caller.settings), caller.job)


def findings_of(caller: StandbyClient, standbys: Sequence[Standby]) -> list[Finding]:
    """Return the preflight findings of all the job's containers, for a start from the beginning."""
    findings: list[Finding] = []
    for standby in standbys:
        place = "" if caller.alone else f"container {standby.tree}"
        findings += start_findings.from_record(standby.findings, place)
    return findings


def admit_to_snapshots(caller: StandbyClient, repository: Repository) -> None:
    """Refuse a container's job id if the repository's snapshots under that id all belong to other owners. The
    restore checks the snapshot's owner again.

    :raises ContainerJobIdTakenError: they all do, and the id does not begin with the name of this container's
        owner and a dot.
    """
    job = caller.job
    owner = caller.container.owner
    if is_named_for(job, owner):  # nobody else's snapshots can take such an id from its owner
        return
    owners = _owners(repository, job)
    if owners and owner not in owners:
        raise ContainerJobIdTakenError(job=job, owner=owner)


def _owners(repository: Repository, job: str) -> set[str]:
    """Return the owners of the job's snapshots."""
    commits, _ = repository.read_commits(repository.list_snapshots(job))
    return {owner_of_commit(commit) for commit in commits}
