"""`drill --same-step`: the drill's job loses its last tree, and must come back at the same step."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import timedelta

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.coordinator.records.jobs.local import JobStore
from cw_snapshot.coordinator.records.jobs.termination import stop
from cw_snapshot.coordinator.recovery.same_step import ReplayBrokenError, SameStepRecovery, SameStepReport


def check_replay(
    job: ClusterJob, cluster: Cluster, stores: Sequence[JobStore], restore: Callable[[], object]
) -> SameStepReport:
    """Do what `recover` would do. The report has no skipped steps if that would be a rollback.

    :param stores: the job records of each tree.
    :param restore: restores the drill's snapshot again, on the same nodes.
    """
    stop(stores[-1], job.id, timedelta())
    replay = SameStepRecovery(job.id, cluster, job.nodes)
    replay.rescue([(node, tree) for tree, node in enumerate(job.nodes[:-1])], job.restored_from)
    replay.begin_copy(job.nodes)
    if replay.report.reason:
        return replay.report
    for store in stores[:-1]:
        stop(store, job.id, timedelta())
    restore()
    replay.hand_over(job)
    try:
        replay.await_proof(job, lambda: False)
    except ReplayBrokenError as error:
        return SameStepReport(reason=str(error))
    return replay.report
