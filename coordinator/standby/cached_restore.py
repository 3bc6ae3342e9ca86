"""Restores a job in containers from the agents' caches, so that it need not wait for the store.

Invariant: the caches only ever add snapshots to choose from. That a job has none is for the store to say.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from dataclasses import replace

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.caches.recoverable import RecoverySources, recovery_sources
from cw_snapshot.coordinator.records.owners import owner_of_commit
from cw_snapshot.coordinator.recovery.resume.attempts import ResumeResult, concerns_all_snapshots
from cw_snapshot.coordinator.standby.client import StandbyClient
from cw_snapshot.errors import CwError
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import SnapshotRef


@contextmanager
def own_snapshots(caller: StandbyClient, silent: Collection[str]) -> Iterator[RecoverySources]:
    """Yield the job's snapshots that belong to the container's owner, from the caches and the store.

    :param silent: the nodes not to ask.
    :raises CwError: the store fails, and the caches have nothing.
    """
    assert caller.settings.cluster is not None
    cluster, known = Cluster.load(caller.settings.cluster), caller.records.cluster.find(caller.job)
    awake = [node for node in cluster.nodes if node not in silent]
    members = known.nodes if known else None
    with recovery_sources(caller.settings, cluster, caller.job, awake, members=members) as offered:
        own = [one for one in offered.snapshots if owner_of_commit(one.commit) == caller.container.owner]
        yield replace(offered, snapshots=own)


def resume_from_caches(
    caller: StandbyClient, silent: Collection[str], restore: Callable[[SnapshotRef, Repository], None]
) -> ResumeResult:
    """Restore the job's newest snapshot if the caches have it, durable or not. Nothing is marked as bad: a
    damaged copy says nothing about the store's.

    :raises CwError: no other snapshot would do better; or as :func:`own_snapshots`.
    """
    result = ResumeResult(caller.job)
    with own_snapshots(caller, silent) as offered:
        for line in offered.notes:
            caller.log(f"note: {line}")
        for one in () if offered.outdated else offered.snapshots:
            if not offered.repository.is_cached(snapshot := one.commit.snapshot):
                break
            try:
                restore(one.commit.ref, offered.repository)
            except CwError as error:
                if concerns_all_snapshots(error):
                    raise
                caller.log(f"{snapshot} can't be restored from the caches: {error}")
                if one.level == "durable":  # the store's copy is next
                    break
                result.failed.append({"snapshot": snapshot, "message": error.message})
            else:
                newest = "the newest that can be restored" if result.failed else "the newest"
                return replace(
                    result, snapshot=snapshot, why=f"it is {newest} ({one.level}, from the caches)"
                )
    return result
