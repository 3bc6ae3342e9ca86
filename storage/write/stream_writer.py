"""Turning files and process memories (streams) into packs in the store.

    caller's thread   read a buffer of pages, find its chunks             (buffers from a pool)
    worker threads    hash, ask the `ChunkBroker` which chunks we must store, compress those
                      append them to the stream's open pack, in the order read
    uploader threads  hash and store full packs

The result is plain data, from which `writer.py` makes the index and the manifest.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np

from cw_snapshot.errors import InternalError
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import MemoryBudgetError, StoppedError
from cw_snapshot.storage.format.chunk_ids import chunk_id
from cw_snapshot.storage.format.chunker import ChunkerParams
from cw_snapshot.storage.format.codec import Compressor
from cw_snapshot.storage.format.compression import Compression
from cw_snapshot.storage.format.index import IndexedPack
from cw_snapshot.storage.format.manifest import (
    check_stream_name,
)
from cw_snapshot.storage.format.packs import Frame, pack_capacity
from cw_snapshot.storage.interfaces import ChunkBroker, Claim, PageSource
from cw_snapshot.storage.pages import PAGE_SIZE, Run, check_runs, page_buffer, split_runs
from cw_snapshot.storage.pipeline import BufferPool, PipelineMonitor, WorkerPool, WorkQueue
from cw_snapshot.storage.write.batches import (
    BatchResult,
    Buffer,
    ChunkedBuffer,
    StoredStream,
    StreamState,
    buffer_size,
    read_batches,
)
from cw_snapshot.storage.write.pack_uploader import PackUploader
from cw_snapshot.storage.write.stats import WriteStats


@dataclass(frozen=True)
class WriterSizes:
    """The sizes of a writer's reads and packs. Only tests need other values than the defaults."""

    read_unit: int = 8 << 20
    """Bytes that are read and chunked at once; whole pages."""
    pack_target: int = 32 << 20
    """The size in bytes of compressed chunks at which a pack is closed and uploaded."""
    pack_entries: int = 8192
    """A pack is closed at this many chunks, however small they are."""
    uploaders: int = 2
    """The number of threads that upload full packs."""


@dataclass(frozen=True)
class BufferCounts:
    """The numbers of read buffers and pack buffers that fit in a memory budget."""

    batches: int
    packs: int


_BATCHES_PER_THREAD = 4
"""The most buffers of pages for each thread that hashes and compresses: one is processed, one is being
filled, and two wait. More would stay unused.
"""


def divide_memory(budget: int, sizes: WriterSizes, params: ChunkerParams, threads: int) -> BufferCounts:
    """Divide a memory budget of `budget` bytes into buffers for reading pages and buffers for building packs,
    and return the number of each, at least two. Reading gets half of the budget, or less if `threads`
    compressing threads can't use that many buffers. The rest goes to packs, which queue up when the store is
    slow.

    A read buffer is charged at twice its size, to allow for the compressed copies of its chunks.

    :raises MemoryBudgetError: not even the minimum fits.
    """
    batch = 2 * buffer_size(sizes.read_unit, params)
    pack = pack_capacity(sizes.pack_target, params.maximum, sizes.pack_entries)
    packs = max(2, budget // 2 // pack)
    batches = (budget - packs * pack) // batch
    if batches < 2:
        needed = 2 * (pack + batch)
        raise MemoryBudgetError(given=budget >> 20, needed=-(-needed >> 20))
    batches = min(batches, _BATCHES_PER_THREAD * threads)
    return BufferCounts(batches=batches, packs=(budget - batches * batch) // pack)


@dataclass(frozen=True)
class _QueuedBatch:
    stream: StreamState
    sequence: int
    cut: ChunkedBuffer


@dataclass(frozen=True)
class StoredStreams:
    """What a `StreamWriter` has stored."""

    streams: list[StoredStream]
    packs: list[IndexedPack]
    """The new packs, which are all durable."""


class StreamWriter:
    """Stores files and process memories (streams) as packs. Its threads end with `finish` or `close`.

    The first error in any stage, a source's or the store's, stops everything. It is raised once,
    from whichever call is waiting or comes next; other calls raise `StoppedError` with it as the
    cause. After an error nothing can be stored any more.
    """

    def __init__(
        self,
        monitor: PipelineMonitor,
        repository: Repository,
        broker: ChunkBroker,
        *,
        threads: int,
        memory: int,
        on_stored: Callable[[IndexedPack], None],
        compression: Compression = Compression.AUTO,
        progress: Callable[[WriteStats], None] | None = None,
        worker_init: Callable[[], None] | None = None,
        sizes: WriterSizes | None = None,
    ) -> None:
        """Start the threads that compress and upload.

        :param monitor: holds the first error. The caller may fail it to stop the writer.
        :param on_stored: called by the uploading threads with each pack that is durable.
        :param threads: threads that hash and compress.
        :param memory: bytes for buffers; the manifest's tables (48 bytes per chunk) come on top.
        :param progress: called with the totals after each buffer of pages, by one thread at a time, with
            ascending numbers. It must be quick.
        :param worker_init: called first in each thread, for example to lower its priority.
        :raises MemoryBudgetError: `memory` is too small.
        """
        self._monitor = monitor
        self._repository = repository
        self._broker = broker
        self._compression = compression
        self._progress = progress
        self._sizes = sizes = sizes or WriterSizes()
        self._params = params = repository.config.chunker
        counts = divide_memory(memory, sizes, params, threads)
        batch_size = buffer_size(sizes.read_unit, params)
        pack_size = pack_capacity(sizes.pack_target, params.maximum, sizes.pack_entries)
        self._memory, self._threads = memory, threads
        self._batch_cost, self._pack_cost = 2 * batch_size, pack_size

        self._buffers: BufferPool[Buffer] = BufferPool(
            monitor, lambda: page_buffer(batch_size), counts.batches
        )
        self._packs: BufferPool[Buffer] = BufferPool(
            monitor, lambda: np.empty(pack_size, np.uint8), counts.packs
        )
        self._lanes = PackUploader(
            monitor,
            repository.backend.with_cancellation(monitor.failed),
            self._packs,
            repository.cipher,
            target=sizes.pack_target,
            max_entries=sizes.pack_entries,
            uploaders=sizes.uploaders,
            on_stored=on_stored,
            worker_init=worker_init,
        )
        self._batches: WorkQueue[_QueuedBatch] = WorkQueue(monitor)
        self._workers = WorkerPool(
            monitor,
            self._batches,
            self._chunk_worker,
            name="cw-store",
            threads=threads,
            worker_init=worker_init,
        )
        self._names: set[str] = set()
        self._streams: list[StreamState] = []
        self._reading = 0
        self._finished = False
        self._stats = WriteStats()

    @property
    def stats(self) -> WriteStats:
        return self._stats

    @property
    def buffer_bytes(self) -> int:
        """The most bytes that the buffers can occupy until the next `resize`."""
        return self._buffers.capacity * self._batch_cost + self._packs.capacity * self._pack_cost

    def resize(self, memory: int) -> None:
        """Change how many bytes the writer may use for its buffers. The value is clamped between the least
        that the writer needs and the budget that it was created with. Thread-safe.

        Buffers beyond the new budget are freed once their content is stored.
        """
        memory = min(max(memory, 2 * (self._batch_cost + self._pack_cost)), self._memory)
        try:
            counts = divide_memory(memory, self._sizes, self._params, self._threads)
        except MemoryBudgetError:  # with small packs, half of the minimum is too little for reading
            counts = BufferCounts(batches=2, packs=2)
        self._buffers.resize(counts.batches)
        self._packs.resize(counts.packs)

    def add_stream(
        self, name: str, source: PageSource, lane: str, size: int | None = None, *, begin: float = 0
    ) -> None:
        """Read all pages of `source`, a file or a process's memory, and store them under `name`.

        Returns when the source has been read and its `finish` has returned: the source is no longer needed,
        though its last chunks are still being processed. May be called by several threads at the same time.

        :param lane: a label; sources with the same label are stored next to each other in packs.
        :param size: bytes, for a file; None for memory.
        :param begin: where reading begins, as a share of the pages from 0 to 1; it wraps around. Sources that
            have much in common should begin at different places, so that they share the work of storing it.
        """
        with self._monitor.reporting():
            self._monitor.check()
            stream = self._begin(name, lane, size)
            try:
                runs = source.runs()
                check_runs(runs)
                pages = sum(nbytes for _, nbytes in runs) // PAGE_SIZE
                earlier, later = split_runs(runs, int(begin * pages) * PAGE_SIZE)
                self._read(stream, source, later)
                stream.turn = stream.submitted
                self._read(stream, source, earlier)
                source.finish()
            finally:
                with self._monitor.changed:
                    self._reading -= 1
            with self._monitor.changed:
                self._streams.append(stream)

    def finish(self) -> StoredStreams:
        """Wait until all packs are durable, and return what was stored. Call it after every `add_stream` has
        returned.
        """
        try:
            with self._monitor.reporting():
                self._monitor.check()
                with self._monitor.changed:
                    if self._reading or self._finished:
                        raise InternalError(what="a tree was finished while streams were added, or twice")
                    self._finished = True
                self._batches.close()
                self._workers.join()
                self._monitor.check()
                packs = self._lanes.finish()
                return StoredStreams([stream.stored() for stream in self._streams], packs)
        finally:
            self.close()

    def close(self) -> None:
        """Abort unless finished, and wait for the threads to exit. Idempotent."""
        if not self._finished:
            self._monitor.fail(StoppedError(what="storing the tree was aborted."), reported=True)
            self._finished = True
        self._workers.join()
        self._lanes.join()

    # --- the stages -------------------------------------------------------------------------

    def _begin(self, name: str, lane: str, size: int | None) -> StreamState:
        try:
            check_stream_name(name)
        except ValueError as error:
            raise InternalError(what=str(error)) from error
        with self._monitor.changed:
            if name in self._names or self._finished:
                raise InternalError(what=f'stream "{name}" was added twice, or to a finished tree')
            self._names.add(name)
            self._reading += 1
        return StreamState(name=name, size=size, lane=lane)

    def _read(self, stream: StreamState, source: PageSource, runs: Sequence[Run]) -> None:
        for found in read_batches(source, runs, self._buffers, self._params, self._sizes.read_unit):
            self._batches.put(_QueuedBatch(stream, stream.submitted, found))
            stream.submitted += 1

    def _chunk_worker(self) -> Callable[[_QueuedBatch], None]:
        compressor = Compressor()

        def work(batch: _QueuedBatch) -> None:
            result = self._process(batch.cut, compressor)
            self._append(batch.stream, batch.sequence, result)

        return work

    def _process(self, found: ChunkedBuffer, compressor: Compressor) -> BatchResult:
        """Hash the chunks in one buffer of pages, ask the `ChunkBroker` which of them this writer must store,
        and compress those. The compressed data may point into that buffer.
        """
        key = self._repository.config.key
        chunks = found.chunks()
        ids = [chunk_id(chunk, key) for chunk in chunks]
        claims = self._broker.claim(ids) if ids else ()
        effort = self._compression.effort(uploads_wait=self._lanes.backlogged)
        frames = []
        size = dict.fromkeys(Claim, 0)
        for chunk, data, claim in zip(ids, chunks, claims, strict=True):
            size[claim] += len(data)
            if claim is Claim.YOURS:
                codec, stored = compressor.compress(data, effort)
                frames.append(Frame(chunk, codec, len(data), stored))
        self._count(
            WriteStats(
                seen_bytes=found.nbytes,
                zero_bytes=found.zero_bytes,
                known_bytes=size[Claim.KNOWN],
                peer_bytes=size[Claim.PEER],
                new_bytes=size[Claim.YOURS],
                stored_bytes=sum(len(frame.data) for frame in frames),
                chunks=len(ids),
                new_chunks=len(frames),
            )
        )
        return BatchResult(found, b"".join(ids), frames)

    def _append(self, stream: StreamState, sequence: int, result: BatchResult) -> None:
        """Append the compressed chunks of one buffer of pages (`result`) to packs, in the order in which the
        buffers of its file or process memory were read.

        If an earlier buffer is not in a pack yet, `result` is left waiting, and the thread that appends the
        earlier one appends it too. Only one thread appends at a time, because the counter `stream.appended`
        advances only after a buffer's chunks are in a pack. Few results can wait, since each holds one of a
        limited number of buffers.
        """
        with self._monitor.changed:
            stream.waiting[sequence] = result
        while True:
            with self._monitor.changed:
                following = stream.waiting.pop(stream.appended, None)
            if following is None:
                return
            self._lanes.append(stream.lane, following.frames)
            with self._monitor.changed:
                stream.cuts.append(following.cut.cuts)
                stream.ids.append(following.ids)
                stream.appended += 1
            self._buffers.give(following.cut.buffer)

    def _count(self, more: WriteStats) -> None:
        with self._monitor.changed:
            self._stats = self._stats.plus(more)
            if self._progress is not None:
                self._progress(self._stats)
