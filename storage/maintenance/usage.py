"""Finding which chunks of the repository each snapshot needs.

A set of chunks is a boolean array with one element for each stored chunk in the `ChunkIndex`. If a chunk is
in several packs, only one copy counts as needed, preferably one in a pack that is neither missing nor marked
for deletion.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import ChunkMissingError, IntegrityError, SnapshotNotFoundError
from cw_snapshot.storage.format.chunk_ids import id_hex
from cw_snapshot.storage.format.commit import Commit, SnapshotRef
from cw_snapshot.storage.format.index import ChunkIndex
from cw_snapshot.storage.format.manifest import ZERO, Manifest
from cw_snapshot.storage.pages import PAGE_SIZE
from cw_snapshot.storage.pipeline import PipelineMonitor, run_workers
from cw_snapshot.storage.read.reader import load_manifest

ChunkMask = NDArray[np.bool_]


@dataclass(frozen=True)
class SnapshotUsage:
    """The chunks that one snapshot needs, and its sizes."""

    commit: Commit
    chunks: ChunkMask
    """For each chunk in the repository's index, whether the snapshot needs it."""
    raw_bytes: int
    """The size of all pages in the snapshot, including zero pages."""
    zero_bytes: int
    problems: tuple[IntegrityError, ...]
    """The errors for those of the snapshot's manifests and chunks that are damaged or missing. If there are
    any, the snapshot's measured sizes are incomplete.
    """


def scan_usage(
    repository: Repository,
    refs: Sequence[SnapshotRef],
    index: ChunkIndex,
    each: Callable[[SnapshotRef, SnapshotUsage | IntegrityError], None],
    *,
    threads: int,
) -> None:
    """Call `each` for every snapshot, with the chunks that it needs and its sizes, or with the error if its
    commit can't be read. The calls do not overlap.

    A snapshot that is deleted meanwhile is left out.
    """
    lock = threading.Lock()

    def look(ref: SnapshotRef) -> None:
        found: SnapshotUsage | IntegrityError
        try:
            found = _usage(repository, repository.read_commit(ref), index)
        except SnapshotNotFoundError:
            return
        except IntegrityError as error:
            found = error
        damaged = isinstance(found, IntegrityError) or found.problems
        if damaged and repository.backend.head(ref.name) is None:
            return
        with lock:
            each(ref, found)

    run_workers(PipelineMonitor(), refs, lambda: look, name="cw-survey", threads=threads)


def _usage(repository: Repository, commit: Commit, index: ChunkIndex) -> SnapshotUsage:
    chunks = np.zeros(len(index), dtype=np.bool_)
    problems: list[IntegrityError] = []
    pages = zero = 0
    for node in commit.nodes:
        try:
            manifest = load_manifest(repository, node.ref)
        except IntegrityError as error:
            problems.append(error)
            continue
        rows = index.find(manifest.chunks)
        chunks[rows[rows >= 0]] = True
        missing = manifest.chunks[rows < 0]
        if len(missing):
            name = layout.manifest_name(node.digest)
            problems.append(
                ChunkMissingError(
                    name=name, count=len(missing), chunk=id_hex(missing[0]), nowhere=index.complete
                )
            )
        counts = _page_counts(manifest)
        pages, zero = pages + counts[0], zero + counts[1]
    problems += [
        repository.lost_pack_error(index.packs[pack], index.pack_sizes[pack])
        for pack in np.flatnonzero(index.pack_bytes(chunks)).tolist()
        if index.is_lost(pack)
    ]
    return SnapshotUsage(commit, chunks, pages * PAGE_SIZE, zero * PAGE_SIZE, tuple(problems))


def _page_counts(manifest: Manifest) -> tuple[int, int]:
    """Return the number of all pages in a manifest, and the number of zero pages."""
    pages = zero = 0
    for stream in manifest.streams.values():
        pages += int(stream.extents["pages"].sum(dtype=np.uint64))
        zero += int(stream.extents["pages"][stream.extents["chunk"] == ZERO].sum(dtype=np.uint64))
    return pages, zero
