"""Prefetching for a restore: decoding the first chunks before the processes that will receive them exist."""

from __future__ import annotations

import mmap
import os
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress

import numpy as np
from numpy.typing import NDArray

from cw_snapshot.errors import CwError
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import StoppedError
from cw_snapshot.storage.format.index import ChunkIndex
from cw_snapshot.storage.pipeline import PipelineMonitor, run_workers
from cw_snapshot.storage.read.fetch import ChunkFetcher
from cw_snapshot.storage.read.read_plan import ChunkTable, PackRead, ReadLimits, plan_reads

_HUGE_PAGE = 2 << 20
_LAST_READ_SECONDS = 1.0

PrefetchedReads = dict[PackRead, "Future[NDArray[np.uint8] | None]"]
"""For each read that a prefetcher has begun, its decoded chunks, back to back; None if it fails."""


class Prefetcher:
    """Reads, decompresses and verifies a restore's first chunks in the background, before the processes that
    will receive them exist.

    An error only ends the prefetching: `TreeReader.restore_pages` repeats that read and reports the error.

    :param memory: the most bytes of decoded chunks to hold.
    """

    def __init__(
        self,
        repository: Repository,
        index: ChunkIndex,
        table: ChunkTable,
        limits: ReadLimits,
        *,
        threads: int,
        memory: int,
    ) -> None:
        self.limits = limits
        self._repository = repository
        self._index = index
        self._table = table
        self._monitor = PipelineMonitor()
        self._started_reads: PrefetchedReads = {}
        self._thread = threading.Thread(target=self._run, args=(threads, memory), name="cw-head", daemon=True)
        self._thread.start()

    def _run(self, threads: int, memory: int) -> None:
        reads = []
        for read in plan_reads(self._table, self.limits):
            size = self._buffer_size(read)
            if size <= memory:
                memory -= size
                reads.append(read)
        with suppress(CwError, OSError, MemoryError):
            threads = min(threads, max(1, len(os.sched_getaffinity(0)) - 1))  # one CPU is the restore's own
            run_workers(self._monitor, reads, self._worker, name="cw-head", threads=threads)

    def _buffer_size(self, read: PackRead) -> int:
        """Return the size of the memory mapping that holds the decompressed chunks of one read from a pack. A
        large one is rounded up to huge pages, because only then does the kernel align it for them.
        """
        size = int(self._table.raw[read.first : read.last].sum(dtype=np.int64))
        if size < _HUGE_PAGE:
            return size
        padding = -size % _HUGE_PAGE
        return size + padding

    def _worker(self) -> Callable[[PackRead], None]:
        repository = self._repository
        backend = repository.backend.with_cancellation(self._monitor.failed)
        fetcher = ChunkFetcher(backend, self._index, self._table, repository.config.key, repository.cipher)

        def decode(read: PackRead) -> NDArray[np.uint8]:
            # Not malloc: the kernel must get this memory back as the sinks fill.
            room = mmap.mmap(-1, self._buffer_size(read), mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
            with suppress(OSError):  # a kernel without huge pages
                room.madvise(mmap.MADV_HUGEPAGE)
            chunks = np.frombuffer(room, np.uint8)
            fetcher.decode(read, chunks)
            return chunks

        def work(read: PackRead) -> None:
            with self._monitor.changed:  # so that no read begins after `hand_over`
                self._monitor.check()
                future = self._started_reads[read] = Future()
            chunks = None
            try:
                chunks = decode(read)
            finally:
                future.set_result(chunks)

        return work

    def wait(self) -> None:
        """Wait until prefetching has ended: all chunks that fit in its memory limit are read and
        decompressed, or it was stopped.
        """
        self._thread.join()

    def cancel(self) -> None:
        """Stop prefetching, and free the chunks read so far. Waits only briefly for the reading threads,
        because a request to the store may hang. Idempotent.
        """
        self._monitor.fail(StoppedError(what="prefetching was cancelled"))
        self._thread.join(_LAST_READ_SECONDS)  # the process may exit next
        self._started_reads = {}

    def hand_over(self, table: ChunkTable) -> PrefetchedReads:
        """Begin no more reads, and return those begun so far. It does not wait for the last of them, because
        the restore's other threads would be idle meanwhile. The result is empty if `table`, the chunks that
        the restore now wants, differs from the chunks that were to be prefetched.
        """
        self._monitor.fail(StoppedError(what="prefetching ended because the restore has begun"))
        with self._monitor.changed:
            started_reads = self._started_reads
            self._started_reads = {}
        return started_reads if np.array_equal(table.ids, self._table.ids) else {}
