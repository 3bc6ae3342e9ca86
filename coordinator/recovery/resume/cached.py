"""Restores a job from the agents' caches, so that it need not wait for the store.

Invariant: the caches only ever add snapshots to choose from. Only the store can say that a job has none.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from dataclasses import replace

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.caches.recoverable import (
    RecoverySnapshot,
    RecoverySources,
    recovery_sources,
)
from cw_snapshot.coordinator.cluster.jobs import describe_nodes
from cw_snapshot.coordinator.cluster.versions import refuse_other_versions
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJobStore
from cw_snapshot.coordinator.records.owners import owner_of_commit
from cw_snapshot.coordinator.recovery.fallback import RESUME_FROM_CACHES, restore_newest
from cw_snapshot.coordinator.recovery.resume.attempts import ResumeResult
from cw_snapshot.coordinator.schedulers.node_lines import error_text, merge_lines
from cw_snapshot.errors import CwError
from cw_snapshot.storage.catalog.owners import ROOT
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import Commit, SnapshotRef


@contextmanager
def own_snapshots(
    settings: Settings, job: str, owner: str | None, silent: Collection[str]
) -> Iterator[RecoverySources]:
    """Yield the job's snapshots that belong to its owner, from the caches and the store.

    :param owner: None means the only owner that the job id has had, or else root.
    :param silent: the nodes not to ask.
    :raises CwError: the store fails, and the caches have nothing.
    """
    assert settings.cluster is not None
    cluster = Cluster.load(settings.cluster)
    record = ClusterJobStore.of(settings).find(job)
    awake = [node for node in cluster.nodes if node not in silent]
    members = record.nodes if record else None
    with recovery_sources(settings, cluster, job, awake, members=members) as sources:
        if not owner:
            owners = {owner_of_commit(snapshot.commit) for snapshot in sources.snapshots}
            owner = owners.pop() if len(owners) == 1 else ROOT
        owned = [snapshot for snapshot in sources.snapshots if owner_of_commit(snapshot.commit) == owner]
        yield replace(sources, snapshots=owned)


def refuse_caches_of_other_versions(settings: Settings, job: str) -> None:
    """Raise `VersionDiffersError` if one of the job's last nodes refuses to tell us what it has cached."""
    record = ClusterJobStore.of(settings).find(job)
    if record and settings.cluster:
        refuse_other_versions(describe_nodes(job, Cluster.load(settings.cluster).only(record.nodes), ()))


def resume_from_caches(
    job: str,
    sources: RecoverySources,
    restore: Callable[[SnapshotRef, Repository], None],
    log: Callable[[str], None],
    *,
    is_other_runs: Callable[[Commit], bool],
    on_losing: Callable[[str, CwError], None],
) -> ResumeResult:
    """Restore the job's newest snapshot if the caches have it, durable or not. Nothing is marked as bad: a
    damaged copy says nothing about the store's.

    :param on_losing: is told of each snapshot that has failed, and that the store lacks. It may raise.
    :raises CwError: no other snapshot would do better.
    """
    result = ResumeResult(job)

    def note_failure(cached: RecoverySnapshot, error: CwError) -> None:
        log(f"{cached.commit.snapshot} can't be restored from the caches: {error_text(error)}")
        if cached.level != "durable":  # otherwise the store's copy is still to be tried
            on_losing(cached.commit.snapshot, error)
            result.failed.append({"snapshot": cached.commit.snapshot, "message": error.message})

    for line in merge_lines(sources.notes):
        log(f"note: {line}")
    restored = restore_newest(
        (cached for cached in _newest_cached(sources) if not is_other_runs(cached.commit)),
        lambda cached: restore(cached.commit.ref, sources.repository),
        RESUME_FROM_CACHES,
        on_passing_over=note_failure,
    )
    if restored is None:
        return result
    chosen, _ = restored
    newest = "the newest that can be restored" if result.failed else "the newest"
    why = f"it is {newest} ({chosen.level}, from the caches)"
    return replace(result, snapshot=chosen.commit.snapshot, why=why)


def _newest_cached(sources: RecoverySources) -> Iterator[RecoverySnapshot]:
    """Yield the snapshots that are at least as new as the store's newest, and at least partly cached."""
    if sources.outdated:
        return
    for candidate in sources.snapshots:
        is_cached = sources.repository.is_cached(candidate.commit.snapshot)
        if not (is_cached or sources.repository.is_partly_cached(candidate.commit)):
            return
        yield candidate
        if candidate.level == "durable":
            return
