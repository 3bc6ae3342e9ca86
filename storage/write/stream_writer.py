"""Turning files and process memories (streams) into packs in the store.

    caller's thread   divide the pages into batches, each with a buffer from a pool
    worker threads    read a batch, cut it into chunks, hash them
                      ask the `ChunkBroker` which chunks we must store
                      compress those, and encrypt them into the stream's open pack, in the order read
    uploader threads  hash and store full packs

Each step is one call without the GIL for a whole batch (native/storage/). A source that must be read in order
is read by the caller's thread. The result is plain data, from which `writer.py` makes the index and the
manifest.

Several workers process one stream's batches at once. Cutting and getting space in a pack must happen in
order, so each batch has a number, its *turn*, and waits for it at these two steps (`batches.py`). The lock
for all shared state is `monitor.changed`, a condition variable (`pipeline.py`).
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import compress, repeat
from operator import is_

from cw_snapshot.errors import InternalError
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import StoppedError
from cw_snapshot.storage.format.chunker import LARGE_STREAM
from cw_snapshot.storage.format.compression import Compression
from cw_snapshot.storage.format.compressor import Compressor
from cw_snapshot.storage.format.index import IndexedPack
from cw_snapshot.storage.format.manifest import check_stream_name
from cw_snapshot.storage.format.packs import Frames
from cw_snapshot.storage.interfaces import ChunkBroker, Claim, PageSource
from cw_snapshot.storage.pages import PAGE_SIZE, Run, check_runs, read_units, split_runs
from cw_snapshot.storage.pipeline import PipelineMonitor, Turns, WorkerPool, WorkQueue
from cw_snapshot.storage.write.batches import (
    BatchBuffer,
    Chunker,
    StoredStream,
    StreamState,
    compute_ids,
    extent_bytes,
)
from cw_snapshot.storage.write.buffers import WriterBuffers
from cw_snapshot.storage.write.buffers import WriterSizes as WriterSizes
from cw_snapshot.storage.write.buffers import least_memory as least_memory
from cw_snapshot.storage.write.pack_uploader import PackUploader
from cw_snapshot.storage.write.stats import WriteStats

LARGEST_PACK_TARGET = 256 << 20


def large_pack_target(stream_bytes: int, memory: int, uploads: int) -> int:
    """Return the `pack_target` for one stream in a large repository.

    Larger packs save requests and a prune's time. But each upload in flight needs a pack of its own, so the
    stream and `memory` must both suffice for `uploads` packs, and for two more that are being filled.
    """
    target = LARGEST_PACK_TARGET
    while target > WriterSizes.pack_target and target * (uploads + 2) > min(stream_bytes, memory):
        target //= 2
    return target


_SPARE_THREADS = 2
"""Threads beyond one for each CPU that we may use, for while others wait for a claim or their turn. More
would finish nothing sooner, and each needs a buffer.
"""


def _end_address(runs: Sequence[Run]) -> int:
    start, nbytes = runs[-1]
    return start + nbytes


def _flags_of(claims: Sequence[Claim], answer: Claim) -> Iterator[bool]:
    """Yield for each claim whether it is `answer`. Built-in iterators do that without a loop in Python."""
    return map(is_, claims, repeat(answer))


@dataclass(frozen=True)
class _Batch:
    stream: StreamState
    turn: int
    chunker: Chunker
    runs: Sequence[Run]
    last: bool
    """Whether this batch ends the stream, or the part before reading wraps around. No chunk continues."""
    buffer: BatchBuffer
    source: PageSource | None
    """Where the worker must read the pages; None if they are in `buffer` already."""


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
        restorable: bool = True,
        folder: str = "",
        has_deadline: bool = False,
    ) -> None:
        """Start the threads that compress and upload.

        :param monitor: holds the first error. The caller may fail it to stop the writer.
        :param on_stored: called by the uploading threads with each pack that is durable.
        :param threads: the most threads that read, hash and compress.
        :param memory: bytes for buffers; the manifest's tables (48 bytes per chunk) come on top.
        :param progress: called with the totals after each buffer of pages, by one thread at a time, with
            ascending numbers. It must be quick.
        :param worker_init: called first in each thread, for example to lower its priority.
        :param restorable: whether this process may itself be taken and restored. `PackUploader` then encrypts
            each full pack anew.
        :param folder: the folder below `packs/` into which all packs must go; empty for any.
        :param has_deadline: see `Compression.effort`.
        :raises MemoryBudgetError: `memory` is too small.
        """
        self._monitor = monitor
        self._repository = repository
        self._broker = broker
        self._effort = partial(compression.effort, has_deadline=has_deadline)
        self._progress = progress

        sizes = sizes or WriterSizes()
        self._read_unit = sizes.read_unit
        threads = min(threads, len(os.sched_getaffinity(0)) + _SPARE_THREADS)
        self._buffers = WriterBuffers(monitor, memory, sizes, repository.config.chunker, threads)
        self._uploader = PackUploader(
            monitor,
            repository.backend.with_cancellation(monitor.failed),
            self._buffers.packs,
            repository.cipher,
            target=sizes.pack_target,
            max_entries=sizes.pack_entries,
            uploaders=sizes.uploaders,
            first_uploaders=sizes.first_uploaders,
            backlog=sizes.backlog,
            on_stored=on_stored,
            worker_init=worker_init,
            restorable=restorable,
            folder=folder,
        )
        self._batches: WorkQueue[_Batch] = WorkQueue(monitor)
        self._workers = WorkerPool(
            monitor,
            self._batches,
            self._chunk_worker,
            name="cw-store",
            threads=threads,
            worker_init=worker_init,
        )

        # The streams so far.
        self._names: set[str] = set()
        self._streams: list[StreamState] = []
        self._streams_being_added = 0
        """The number of `add_stream` calls in progress."""
        self._read_ended = monitor.condition()
        """Notified when a worker has stopped reading from a source."""
        self._finished = False
        self._stats = WriteStats()

    @property
    def stats(self) -> WriteStats:
        return self._stats

    @property
    def buffer_bytes(self) -> int:
        """The most bytes that the buffers can occupy until the next `resize`."""
        return self._buffers.capacity_bytes

    def resize(self, memory: int) -> None:
        """Change how many bytes the writer may use for its buffers. The value is clamped between the least
        that the writer needs and the budget that it was created with. Thread-safe.

        Buffers beyond the new budget are freed once their content is stored.
        """
        self._buffers.resize(memory)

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
        stream = StreamState(name, size, lane, cutting=Turns(self._monitor), packing=Turns(self._monitor))
        with self._monitor.reporting():
            self._monitor.check()
            self._register_stream(name)
            try:
                # This inner block records an error before `finally` waits, so no worker begins another read.
                with self._monitor.reporting():
                    self._read(stream, source, begin)
                source.finish()
            except StoppedError:
                # If our own source has failed in a worker, raise that error and not the `StoppedError`.
                error = stream.read_error
                if error and error is self._monitor.failure:
                    raise error from error.__cause__
                raise
            finally:
                with self._monitor.changed:
                    self._read_ended.wait_for(lambda: not stream.readers)
                    self._streams_being_added -= 1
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
                    if self._streams_being_added or self._finished:
                        raise InternalError(what="a tree was finished while streams were added, or twice")
                    self._finished = True
                self._batches.close()
                self._workers.join()
                self._monitor.check()
                packs = self._uploader.finish()
                return StoredStreams([stream.stored() for stream in self._streams], packs)
        finally:
            self.close()

    def close(self) -> None:
        """Abort unless finished, and wait for the threads to exit. Idempotent."""
        if not self._finished:
            self._monitor.fail(StoppedError(what="storing the tree was aborted."), reported=True)
            self._finished = True
        self._workers.join()
        self._uploader.join()

    # --- the stages -------------------------------------------------------------------------

    def _register_stream(self, name: str) -> None:
        try:
            check_stream_name(name)
        except ValueError as error:
            raise InternalError(what=str(error)) from error
        with self._monitor.changed:
            if name in self._names or self._finished:
                raise InternalError(what=f'stream "{name}" was added twice, or to a finished tree')
            self._names.add(name)
            self._streams_being_added += 1

    def _read(self, stream: StreamState, source: PageSource, begin: float) -> None:
        """Queue all pages of `source` as batches, and return once they have been read."""
        runs = source.runs()
        check_runs(runs)
        pages = sum(nbytes for _, nbytes in runs) // PAGE_SIZE
        earlier, later = split_runs(runs, int(begin * pages) * PAGE_SIZE)
        unit = self._read_unit
        wants_large_chunks = getattr(source, "changes_as_a_whole", False)
        chunker = Chunker(
            self._repository.config.chunker, LARGE_STREAM if wants_large_chunks else pages * PAGE_SIZE
        )
        workers_read = pages * PAGE_SIZE > unit and getattr(source, "reads_in_any_order", False)

        def queue_batches(part: Sequence[Run]) -> None:
            for pieces in read_units(part, unit):
                buffer = self._buffers.batches.take()
                last = _end_address(pieces) == _end_address(part)
                if not workers_read:
                    buffer.read(source, pieces)
                self._batches.put(
                    _Batch(
                        stream=stream,
                        turn=stream.submitted,
                        chunker=chunker,
                        runs=pieces,
                        last=last,
                        buffer=buffer,
                        source=source if workers_read else None,
                    )
                )
                stream.submitted += 1

        # Read from `begin` to the end, and then wrap around.
        queue_batches(later)
        stream.wrapped = stream.submitted
        queue_batches(earlier)
        if workers_read:  # wait until all batches are cut, which shows that they have been read
            stream.cutting.wait(stream.submitted)

    def _chunk_worker(self) -> Callable[[_Batch], None]:
        return partial(self._store, Compressor())

    def _store(self, compressor: Compressor, batch: _Batch) -> None:
        """Take one batch through all steps, in one thread, so that it stays in that CPU's cache.

        Waiting for a turn can't deadlock: batches leave the queue in order, so each earlier one has a thread.
        """
        stream = batch.stream
        if batch.source is not None:
            with self._using_source(stream):
                batch.buffer.read(batch.source, batch.runs)
        stream.cutting.wait(batch.turn)
        extents, chunks = batch.chunker.cut(batch.buffer, batch.runs, last=batch.last)
        stream.cutting.end()

        ids = compute_ids(chunks, self._repository.config.key)
        claims = self._broker.claim(ids) if ids else ()
        if len(claims) != len(ids):
            raise ValueError(f"{len(claims)} answers came for {len(ids)} claimed chunks")
        new_chunks = chunks.select(_flags_of(claims, Claim.YOURS))
        compressor.compress(new_chunks, self._effort(uploads_wait=self._uploader.backlogged))

        self._add_stats(_stats_of(extents, chunks, new_chunks, claims))

        stream.packing.wait(batch.turn)
        stream.extents.append(extents)
        stream.ids.append(b"".join(ids))
        self._uploader.append(stream.lane, new_chunks, placed=stream.packing.end)
        self._buffers.batches.give(batch.buffer)

    @contextmanager
    def _using_source(self, stream: StreamState) -> Iterator[None]:
        """Keep `add_stream` from returning during the block, since its caller then closes the source.

        :raises StoppedError: the writer has failed, so `add_stream` may have returned already.
        """
        with self._monitor.changed:
            self._monitor.wait(lambda: True)  # raises after a failure
            stream.readers += 1
        try:
            yield
        except BaseException as error:
            stream.read_error = error
            self._monitor.fail(error, reported=True)  # this stream's `add_stream` raises it
            raise
        finally:
            with self._monitor.changed:
                stream.readers -= 1
                self._read_ended.notify_all()

    def _add_stats(self, batch_stats: WriteStats) -> None:
        with self._monitor.changed:
            self._stats = self._stats.plus(batch_stats)
            if self._progress is not None:
                self._progress(self._stats)


def _stats_of(extents: bytes, chunks: Frames, new_chunks: Frames, claims: Sequence[Claim]) -> WriteStats:
    seen_bytes = extent_bytes(extents)
    data_bytes = sum(chunks.sizes("raw"))
    new_bytes = sum(new_chunks.sizes("raw"))
    known_bytes = sum(compress(chunks.sizes("raw"), _flags_of(claims, Claim.KNOWN)))
    return WriteStats(
        seen_bytes=seen_bytes,
        zero_bytes=seen_bytes - data_bytes,
        known_bytes=known_bytes,
        peer_bytes=data_bytes - known_bytes - new_bytes,
        new_bytes=new_bytes,
        stored_bytes=sum(new_chunks.sizes("stored")),
        chunks=len(chunks),
        new_chunks=len(new_chunks),
    )
