"""Chooses the snapshots from which `cw-snapshot recover` tries to restore a job."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from functools import partial

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.caches.recoverable import RecoverySources, recovery_sources
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.coordinator.records.operation_records import last_snapshot
from cw_snapshot.coordinator.recovery.failure_detector import NodeLossReport
from cw_snapshot.coordinator.recovery.lineage import is_later, lineage
from cw_snapshot.coordinator.recovery.reports import RecoverReport
from cw_snapshot.coordinator.schedulers.host_lists import nodes_text
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.storage.format.commit import Commit

_MAX_SNAPSHOTS = 3
"""How many snapshots a recovery tries to restore, newest first. If that many fail, the nodes are more likely
at fault than the snapshots.
"""
_SLOW_STORE_TIMEOUT = timedelta(minutes=2)


class NothingToRecoverFromError(CwError):
    """Job {job} has lost {nodes}, and no snapshot of this run is available. The other nodes were not touched.

    Fix: if the repository is unreachable, recover again when it is back. Otherwise `cw-snapshot stop {job}`,
    and start or restore the job yourself.
    """

    code = "nothing-to-recover-from"
    exit_code = ExitCode.NOT_FOUND


@contextmanager
def offered_snapshots(
    loss_report: NodeLossReport, settings: Settings, cluster: Cluster
) -> Iterator[RecoverySources]:
    """Yield the job's snapshots that can be restored from the agents' caches or from the repository."""
    job = loss_report.job
    ask = partial(recovery_sources, settings, cluster, job.id, loss_report.survey.awake, members=job.nodes)
    with ask() as offered:
        commits = [candidate.commit for candidate in offered.snapshots]
        if offered.complete or lineage(job, commits):
            yield offered
            return
    # The repository is slow, and the caches have nothing of this run. Waiting is better than giving up.
    with ask(_SLOW_STORE_TIMEOUT) as offered:
        yield offered


def choose_snapshots(
    job: ClusterJob, sources: RecoverySources, settings: Settings, report: RecoverReport
) -> list[Commit]:
    """Return the snapshots to try, newest first. The report gets a note if the newest is not among them.

    :raises NothingToRecoverFromError: none is of this run of the job.
    """
    offered = [candidate.commit for candidate in sources.snapshots]
    commits = lineage(job, offered)[:_MAX_SNAPSHOTS]
    notes = report.notes
    explained = set(sources.unusable)
    if offered and offered[0] not in commits:
        notes.append(f"{offered[0].snapshot} is passed over: this run of the job was not restored from it")
        explained.add(offered[0].snapshot)
    # A snapshot that only dead nodes have cached is not offered, but our records of operations may name it.
    last_taken = last_snapshot(settings.state_dir, job.id, job.started)
    is_missing = last_taken and (not commits or is_later(last_taken, commits[0]))
    if is_missing and last_taken not in explained:
        notes.append(
            f"the newest snapshot, {last_taken}, is out of reach: neither a living node nor the "
            "repository offers it"
        )
    if not commits:
        lost = nodes_text(report.lost_nodes) or "its trees in an earlier restore"
        raise NothingToRecoverFromError(job=job.id, nodes=lost, evidence=notes)
    return commits
