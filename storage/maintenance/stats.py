"""Statistics of a repository: how much it holds, and how much deduplication and compression save."""

from __future__ import annotations

from dataclasses import dataclass, field, replace

import numpy as np

from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import IntegrityError
from cw_snapshot.storage.format.commit import SnapshotRef
from cw_snapshot.storage.maintenance.usage import ChunkMask, SnapshotUsage, scan_usage


@dataclass(frozen=True)
class SpaceUsage:
    """The size of a set of snapshots in bytes, after each step that saves space."""

    snapshots: int = 0
    raw_bytes: int = 0
    """The size of all pages in the snapshots, before any saving."""
    data_bytes: int = 0
    """The size of the snapshots' pages that are not all zero, before deduplication."""
    snapshot_bytes: int = 0
    """The size after deduplication within each snapshot: ranks and nodes have much in common."""
    unique_bytes: int = 0
    """The size after deduplication across all these snapshots."""
    stored_bytes: int = 0
    """The size after deduplication and compression."""


@dataclass(frozen=True)
class RepositoryStats:
    total: SpaceUsage
    jobs: dict[str, SpaceUsage]
    """The usage of each job. Data that several jobs share counts for each of them."""
    object_bytes: int
    """The size of all objects in the store."""
    garbage_bytes: int
    """The stored size of the chunks that no snapshot needs, including those of takes that still run."""
    problems: tuple[IntegrityError, ...] = field(default=())
    """Errors of objects that could not be read, and so are not counted."""


def measure_repository(repository: Repository, *, threads: int) -> RepositoryStats:
    """Read all manifests, and compute the space usage of each job and of the whole repository."""
    refs = repository.list_snapshots()  # before the index, which has all that they need
    problems: list[IntegrityError] = []
    index = repository.load_index(problems.append)
    jobs: dict[str, SpaceUsage] = {}
    needed: dict[str, ChunkMask] = {}

    def add(ref: SnapshotRef, usage: SnapshotUsage | IntegrityError) -> None:
        if isinstance(usage, IntegrityError):
            problems.append(usage)
            return
        problems.extend(usage.problems)
        before = jobs.get(ref.job, SpaceUsage())
        jobs[ref.job] = replace(
            before,
            snapshots=before.snapshots + 1,
            raw_bytes=before.raw_bytes + usage.raw_bytes,
            data_bytes=before.data_bytes + usage.raw_bytes - usage.zero_bytes,
            snapshot_bytes=before.snapshot_bytes + index.raw_bytes(usage.chunks),
        )
        needed[ref.job] = needed[ref.job] | usage.chunks if ref.job in needed else usage.chunks

    scan_usage(repository, refs, index, add, threads=threads)
    everything = np.zeros(len(index), dtype=np.bool_)
    for job, chunks in needed.items():
        everything |= chunks
        jobs[job] = replace(
            jobs[job], unique_bytes=index.raw_bytes(chunks), stored_bytes=int(index.pack_bytes(chunks).sum())
        )
    unneeded = dict(zip(index.packs, index.pack_bytes(~everything).tolist(), strict=True))
    total = garbage = 0
    for found in repository.backend.list(""):
        total += found.size
        if found.name.startswith(layout.PACKS):
            garbage += unneeded.get(layout.digest_of(found.name) or "", found.size)
    return RepositoryStats(
        total=SpaceUsage(
            snapshots=sum(usage.snapshots for usage in jobs.values()),
            raw_bytes=sum(usage.raw_bytes for usage in jobs.values()),
            data_bytes=sum(usage.data_bytes for usage in jobs.values()),
            snapshot_bytes=sum(usage.snapshot_bytes for usage in jobs.values()),
            unique_bytes=index.raw_bytes(everything),
            stored_bytes=int(index.pack_bytes(everything).sum()),
        ),
        jobs=dict(sorted(jobs.items())),
        object_bytes=total,
        garbage_bytes=garbage,
        problems=tuple(problems),
    )
