"""A prune's view of a repository: what exists, and which parts snapshots need."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime

import numpy as np

from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.backends.backend import StoredObject
from cw_snapshot.storage.catalog import trash
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.catalog.retention import RetentionDecision, RetentionPolicy, apply_retention
from cw_snapshot.storage.catalog.retention_candidates import load_candidates
from cw_snapshot.storage.catalog.trash import TrashEntry
from cw_snapshot.storage.errors import IntegrityError, PruneRefusedError
from cw_snapshot.storage.format.commit import SnapshotRef
from cw_snapshot.storage.format.index import ChunkIndex
from cw_snapshot.storage.maintenance.usage import ChunkMask, SnapshotUsage, scan_usage


@dataclass
class RepositoryScan:
    """The repository as it was at one instant, or a little later."""

    looked: float
    """When the scan began, by `trash.boot_clock`."""
    now: float
    """The same by the store's clock."""
    entries: list[TrashEntry]
    verdicts: list[RetentionDecision]
    """The retention rules' verdicts, if there are rules."""
    packs: dict[str, StoredObject]
    """By digest."""
    index: ChunkIndex
    needed: ChunkMask
    """Index rows that the kept snapshots need."""
    leaving: ChunkMask
    """Index rows that the expired snapshots need."""
    manifests: set[str]
    """Digests that the kept commits name."""
    leaving_manifests: set[str]
    """Digests that the expired commits name."""


def scan_repository(
    repository: Repository,
    policy: RetentionPolicy,
    job: str | None,
    *,
    threads: int,
    told: Callable[[str], None],
    clock: Callable[[], float],
) -> RepositoryScan:
    """Read trash, commits, manifests and indexes, and list the packs.

    The order matters. Anything due at `now` was condemned so long ago that every take that relied on it has
    committed, and the commits are listed after `now`.

    :param job: whose snapshots the rules are for; None for all.
    :param clock: returns the store's time.
    :raises PruneRefusedError: something that a kept snapshot needs can't be read.
    """
    looked = trash.boot_clock()
    now = clock()
    entries = trash.read_trash(repository.backend, repository.sealer)
    refs = repository.list_snapshots()
    verdicts = _retention_decisions(repository, [ref for ref in refs if job in (None, ref.job)], policy)
    going = {verdict.ref for verdict in verdicts if not verdict.stays}
    packs = {
        digest: found
        for found in repository.backend.list(layout.PACKS)
        if (digest := layout.digest_of(found.name)) is not None
    }
    told(f"reading what {len(refs)} snapshots need")
    problems: list[IntegrityError] = []
    index = repository.load_index(problems.append, [entry for entry in entries if entry.damage is None])
    needed, leaving = np.zeros(len(index), np.bool_), np.zeros(len(index), np.bool_)
    manifests: set[str] = set()
    leaving_manifests: set[str] = set()

    def add(ref: SnapshotRef, usage: SnapshotUsage | IntegrityError) -> None:
        if isinstance(usage, IntegrityError):
            problems.append(usage)
            return
        digests = {node.digest for node in usage.commit.nodes}
        if ref in going:
            leaving_manifests.update(digests)
            leaving[usage.chunks] = True
        else:
            manifests.update(digests)
            needed[usage.chunks] = True
            problems.extend(usage.problems)

    scan_usage(repository, refs, index, add, threads=threads)
    if problems:
        raise PruneRefusedError(count=len(problems), evidence=sorted({p.message for p in problems}))
    return RepositoryScan(
        looked, now, entries, verdicts, packs, index, needed, leaving, manifests, leaving_manifests
    )


def _retention_decisions(
    repository: Repository, refs: Sequence[SnapshotRef], policy: RetentionPolicy
) -> list[RetentionDecision]:
    if policy.empty:
        return []

    def refuse(error: IntegrityError) -> None:
        raise PruneRefusedError(count=1, evidence=[error.message]) from error

    return apply_retention(load_candidates(repository, refs, refuse), policy, datetime.now(UTC))
