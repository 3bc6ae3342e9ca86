"""Repacking: copying the chunks that snapshots still need into new packs, so that a prune can delete the old,
partly unneeded packs.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np

from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import IntegrityError, ObjectMissingError
from cw_snapshot.storage.format.compressor import Compressor, raw_frames
from cw_snapshot.storage.format.index import IndexedPack
from cw_snapshot.storage.format.packs import pack_capacity
from cw_snapshot.storage.maintenance.chunk_marks import ChunkMarks, table_of
from cw_snapshot.storage.maintenance.index_pass import index_for_reading
from cw_snapshot.storage.pipeline import BufferPool, PipelineMonitor, run_workers
from cw_snapshot.storage.read.fetch import ChunkFetcher
from cw_snapshot.storage.read.read_plan import PackRead, ReadLimits, plan_reads
from cw_snapshot.storage.write.pack_uploader import PackUploader
from cw_snapshot.storage.write.stream_writer import WriterSizes


@dataclass(frozen=True)
class RepackResult:
    """Which packs had their needed chunks copied to new packs, and what could not be copied."""

    packs: frozenset[str]
    """Digests of the old packs that may now be marked for deletion: all their intact chunks that snapshots
    need were copied to new packs, which are stored and indexed.
    """
    stored_bytes: int
    """Bytes of the new packs."""
    problems: tuple[IntegrityError, ...]
    """The errors for what could not be copied to new packs: damaged chunks, and old packs that are
    unreadable.
    """


def repack(
    repository: Repository,
    packs: Sequence[IndexedPack],
    needed: ChunkMarks,
    *,
    threads: int,
    sizes: WriterSizes | None = None,
) -> RepackResult:
    """Copy the `needed` chunks out of one or more `packs` into new packs, in their stored order, and write an
    index object for the new packs.

    Every copied chunk is verified against its hash.
    """
    sizes = sizes or WriterSizes()
    index = index_for_reading(repository, packs)
    table = table_of(packs, [needed.mask(pack) for pack in packs])
    reads: dict[int, list[PackRead]] = {}
    for read in plan_reads(table, ReadLimits()):
        reads.setdefault(read.pack, []).append(read)

    monitor = PipelineMonitor()
    backend = repository.backend.with_cancellation(monitor.failed)
    # Not the chunker's maximum: another client may have made longer chunks.
    longest = int(table.raw.max(initial=0))
    capacity = pack_capacity(sizes.pack_target, longest, sizes.pack_entries)
    uploader = PackUploader(
        monitor,
        backend,
        BufferPool(monitor, lambda: np.empty(capacity, np.uint8), threads + sizes.uploaders),
        repository.cipher,
        target=sizes.pack_target,
        max_entries=sizes.pack_entries,
        uploaders=sizes.uploaders,
        # A large repository's prune works on one folder, in which the chunks must stay.
        folder=layout.folder_of_pack(packs[0].digest) if repository.config.large else "",
    )
    copied_digests: list[str] = []
    problems: list[IntegrityError] = []

    def worker() -> Callable[[int], None]:
        fetcher = ChunkFetcher(backend, index, table, repository.config.key, repository.cipher)
        compressor = Compressor()

        def copy(pack: int) -> None:
            try:
                for read in reads[pack]:
                    intact = {row: bytes(chunk) for row, chunk in fetcher.chunks(read, problems.append)}
                    frames = raw_frames(table.ids[list(intact)], list(intact.values()))
                    compressor.compress(frames)
                    uploader.append(threading.current_thread().name, frames)
            except ObjectMissingError:  # another prune was faster; if not, the next scan refuses
                return
            except IntegrityError as error:
                problems.append(error)
            else:
                copied_digests.append(index.packs[pack])

        return copy

    try:
        run_workers(monitor, list(reads), worker, name="cw-repack", threads=threads)
        new_packs = uploader.finish()
    finally:
        monitor.fail(RuntimeError("the copying is over"), reported=True)  # ends the uploaders if they run
        uploader.join()
    repository.put_index(new_packs)
    return RepackResult(frozenset(copied_digests), sum(pack.size for pack in new_packs), tuple(problems))
