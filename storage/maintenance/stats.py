"""Statistics of a repository: how much it holds, and how much deduplication and compression save."""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import dataclass, field, replace

import numpy as np

from cw_snapshot.storage.backends.backend import MANY_REQUEST_THREADS
from cw_snapshot.storage.catalog import trash
from cw_snapshot.storage.catalog.kinds import EntryKind, kind_of
from cw_snapshot.storage.catalog.owners import owner_of_commit
from cw_snapshot.storage.catalog.pack_catalog import pack_sizes
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import IntegrityError
from cw_snapshot.storage.format.commit import SnapshotRef
from cw_snapshot.storage.format.manifest import ZERO
from cw_snapshot.storage.maintenance.chunk_marks import ChunkMarks
from cw_snapshot.storage.maintenance.index_pass import IndexPass
from cw_snapshot.storage.maintenance.usage import StoredPacks, TreeUsage, scan_usage
from cw_snapshot.storage.pages import PAGE_SIZE


@dataclass(frozen=True)
class SpaceUsage:
    """The size of a set of snapshots in bytes, after each step that saves space. Checkpoints and versions of
    weights count as snapshots. A tree that several versions of weights share counts once.
    """

    snapshots: int = 0
    raw_bytes: int = 0
    """The size of all pages in the snapshots, before any saving."""
    data_bytes: int = 0
    """The size of the snapshots' pages that are not all zero, before deduplication."""
    snapshot_bytes: int = 0
    """The size after deduplication within each snapshot: ranks and nodes have much in common."""
    unique_bytes: int = 0
    """The size after deduplication across all these snapshots. Each needed copy of a chunk counts."""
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
    kinds: dict[str, EntryKind] = field(default_factory=dict)
    """The kind of the entries under each name of `jobs`."""
    owners: dict[str, int] = field(default_factory=dict)
    """The stored bytes of each owner's snapshots, the largest first. Shared data counts for each owner."""


def measure_repository(repository: Repository, *, threads: int) -> RepositoryStats:
    """Read all manifests, and compute the space usage of each job and of the whole repository."""
    refs = repository.list_snapshots()  # before the packs, which then include all that they need
    sizes, object_bytes = _list_everything(repository)
    marked = trash.named_packs(trash.read_trash(repository.backend, repository.cipher))
    packs = StoredPacks(repository, marked, sizes)
    problems: list[IntegrityError] = []
    jobs: dict[str, SpaceUsage] = defaultdict(SpaceUsage)
    all_chunks = ChunkMarks()
    job_chunks: dict[str, ChunkMarks] = defaultdict(ChunkMarks)
    snapshot_chunks: dict[SnapshotRef, ChunkMarks] = defaultdict(ChunkMarks)
    tree_counts = Counter[SnapshotRef]()
    kinds: dict[str, EntryKind] = {}
    owner_chunks: dict[str, ChunkMarks] = defaultdict(ChunkMarks)

    def add(ref: SnapshotRef, tree: TreeUsage | IntegrityError) -> None:
        """Add one tree to the totals of its snapshot, its job and the repository.

        A `ChunkMarks` is a set of stored chunks. So its `raw_bytes`, unlike those of `SpaceUsage`, are after
        deduplication: "raw" only means uncompressed there.
        """
        if isinstance(tree, IntegrityError):
            problems.append(tree)
            return
        problems.extend(tree.problems)
        before = jobs[ref.job]
        snapshot_bytes_before = snapshot_chunks[ref].raw_bytes
        all_marks = [all_chunks, job_chunks[ref.job], snapshot_chunks[ref]]
        if kind_of(tree.commit) is EntryKind.SNAPSHOT:  # checkpoints and weights record no owner
            all_marks.append(owner_chunks[owner_of_commit(tree.commit)])
        for use in tree.uses:
            for marks in all_marks:
                marks.add(use.pack, use.entries)  # these entries are chunks of the pack
        raw_bytes, data_bytes = _sizes(tree)
        # The first two sizes grow by the whole tree, and the third by the chunks that are new to its
        # snapshot. The last two are read from the job's set, which is a total already.
        jobs[ref.job] = SpaceUsage(
            raw_bytes=before.raw_bytes + raw_bytes,
            data_bytes=before.data_bytes + data_bytes,
            snapshot_bytes=before.snapshot_bytes + snapshot_chunks[ref].raw_bytes - snapshot_bytes_before,
            unique_bytes=job_chunks[ref.job].raw_bytes,
            stored_bytes=job_chunks[ref.job].stored_bytes,
        )
        # `tree.entries` are all snapshots that have this tree: `ref`, and the `sharers`.
        tree_counts.update(tree.entries)
        kinds.update((entry.job, kind_of(tree.commit)) for entry in tree.entries)
        # To save memory, forget a snapshot's chunks after its last tree. Versions of weights share trees, and
        # a version's last tree may come under another's `ref`, so forget them after a shared tree too. At
        # worst, `snapshot_bytes` then counts a chunk again that a later tree of this version also has.
        if tree.sharers or tree_counts[ref] == len(tree.commit.nodes):
            del snapshot_chunks[ref]

    scan_usage(refs, packs, add, threads=max(threads, MANY_REQUEST_THREADS))
    for job, count in Counter(ref.job for ref in tree_counts).items():
        jobs[job] = replace(jobs[job], snapshots=count)
    # Garbage is a pack's size less its needed chunks. A header and footer are no garbage, so the size of an
    # indexed pack is first replaced by that of its chunks.
    for batch in IndexPass(repository, problems.append):
        for pack in batch:
            if pack.digest in sizes:
                sizes[pack.digest] = int(pack.entries["stored"].sum(dtype=np.uint64))
    garbage = sum(size - all_chunks.stored_in(digest) for digest, size in sizes.items())
    return RepositoryStats(
        total=SpaceUsage(
            snapshots=sum(usage.snapshots for usage in jobs.values()),
            raw_bytes=sum(usage.raw_bytes for usage in jobs.values()),
            data_bytes=sum(usage.data_bytes for usage in jobs.values()),
            snapshot_bytes=sum(usage.snapshot_bytes for usage in jobs.values()),
            unique_bytes=all_chunks.raw_bytes,
            stored_bytes=all_chunks.stored_bytes,
        ),
        jobs=dict(sorted(jobs.items())),
        object_bytes=object_bytes,
        garbage_bytes=garbage,
        problems=tuple(problems),
        kinds=kinds,
        owners=dict(
            Counter({owner: marks.stored_bytes for owner, marks in owner_chunks.items()}).most_common()
        ),
    )


def _list_everything(repository: Repository) -> tuple[dict[str, int], int]:
    """Return the size of each pack by digest, and that of all objects. One listing serves both."""
    sizes: dict[str, int] = {}
    object_bytes = 0
    for listed in repository.backend.list(""):
        sizes |= pack_sizes([listed])
        object_bytes += listed.size
    return sizes, object_bytes


def _sizes(tree: TreeUsage) -> tuple[int, int]:
    """Return the size in bytes of all pages of a tree, and of those that are not all zero."""
    if tree.manifest is None:
        return 0, 0
    all_pages = 0
    data_pages = 0
    for stream in tree.manifest.streams.values():
        pages = stream.extents["pages"]
        all_pages += int(pages.sum(dtype=np.uint64))
        data_pages += int(pages[stream.extents["chunk"] != ZERO].sum(dtype=np.uint64))
    return all_pages * PAGE_SIZE, data_pages * PAGE_SIZE
