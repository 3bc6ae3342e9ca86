"""Reading a tree from a snapshot: given its manifest, deliver the pages of its files and process memories.

Several threads read the packs from front to back. Each chunk is read and decompressed once, and verified
against its id before it is delivered.

`TreeReader.restore_pages` does the work:

1. Find the pack and offset of each chunk (`tree_index.py`). The result is a `ChunkTable`.
2. Ask each caller's `PageSink` where its pages go. The result is a `Delivery`.
3. Merge neighbouring chunks into *reads*, each one ranged request to the store (`read_plan.py`).
4. Fetching threads download the reads, while worker threads decode their chunks and write them.

A `Prefetcher` may have fetched and decoded some reads before the sinks existed. Those are only written.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import ManifestDamagedError, StreamMissingError
from cw_snapshot.storage.format.chunk_ids import Ids
from cw_snapshot.storage.format.index import ChunkIndex
from cw_snapshot.storage.format.manifest import (
    MAX_MANIFEST_SIZE,
    Extents,
    Manifest,
    ManifestRef,
    ManifestStream,
    decode_manifest,
)
from cw_snapshot.storage.interfaces import PageSink
from cw_snapshot.storage.pages import Bytes, page_buffer
from cw_snapshot.storage.pipeline import PipelineMonitor
from cw_snapshot.storage.read.bytes_streams import BytesSink
from cw_snapshot.storage.read.delivery import Delivery
from cw_snapshot.storage.read.fetch import ChunkFetcher, read_stored
from cw_snapshot.storage.read.fetch_stage import run_with_prefetch
from cw_snapshot.storage.read.prefetch import Prefetcher
from cw_snapshot.storage.read.read_plan import (
    ChunkTable,
    PackRead,
    ReadLimits,
    page_runs,
    plan_places,
    plan_reads,
)
from cw_snapshot.storage.read.tree_index import TreeIndex
from cw_snapshot.storage.request_pool import TimedRequestWindow

MAX_FILE_SIZE = 256 << 20
"""Largest file that `read_file` returns, in bytes."""

_MIN_FETCHERS = 4
"""The fewest threads that fetch from the store, because a single request does not saturate a network."""

_Fetched = tuple[PackRead, Bytes, NDArray[np.uint8] | None]
"""What a fetching thread hands to a worker. After a download: the read, its stored bytes, and the buffer to
reuse afterwards. For a prefetched read: the read, its decoded chunks, and None.
"""

ProgressCallback = Callable[[int, int], None]
"""A callback that is given the bytes processed so far, and the total to process."""


def load_manifest(repository: Repository, ref: ManifestRef) -> Manifest:
    """Read a manifest and verify it against its digest.

    :raises ManifestDamagedError: the manifest is damaged.
    :raises ObjectMissingError: the manifest does not exist.
    """
    name = layout.manifest_name(ref.digest)
    data = layout.read_verified(
        repository.backend, name, limit=MAX_MANIFEST_SIZE, damaged=ManifestDamagedError
    )
    if len(data) != ref.size:
        raise ManifestDamagedError(name=name, what=f"it has {len(data)} bytes instead of {ref.size}")
    return decode_manifest(data, name, repository.cipher)


class TreeReader:
    """Reads the stored files and process memories (streams) of one tree from a snapshot."""

    def __init__(
        self,
        repository: Repository,
        ref: ManifestRef,
        *,
        index: ChunkIndex | None = None,
        manifest: Manifest | None = None,
    ) -> None:
        """Load and check the manifest.

        :param index: where chunks are; if None, the tree's packs are looked for when they are first needed.
        :param manifest: what to read instead of the stored manifest (`tree_parts.py`).
        """
        self._repository = repository
        self._name = layout.manifest_name(ref.digest)
        self._manifest = manifest or load_manifest(repository, ref)
        self._index = TreeIndex(repository, ref, self._manifest, index)

    @property
    def metadata(self) -> Mapping[str, Any]:
        """The JSON that the take recorded about the tree in its manifest (`TreeWriter.finish`)."""
        return self._manifest.metadata

    @property
    def streams(self) -> Mapping[str, ManifestStream]:
        """The tree's stored files and process memories, by name."""
        return self._manifest.streams

    @property
    def chunks(self) -> Ids:
        """The ids of the tree's chunks. The manifest's runs of pages refer to them by position."""
        return self._manifest.chunks

    def read_file(self, name: str) -> bytes:
        """Return the whole content of one file that is stored with the tree."""
        return self.read_files([name])[name]

    def read_files(self, names: Sequence[str], *, threads: int = 1) -> dict[str, bytes]:
        """Return the whole content of several files that are stored with the tree, read in one pass.

        :raises StreamMissingError: the manifest has no such name, or it names a process's memory.
        """
        sinks = {}
        for name in names:
            stream = self._stream(name)
            if stream.size is None:
                raise StreamMissingError(name=self._name, stream=name, evidence=["it is memory, not a file"])
            if stream.size > MAX_FILE_SIZE:
                raise ManifestDamagedError(
                    name=self._name,
                    what=f'stream "{name}" of {stream.size} bytes is too large to be read in one piece',
                )
            sinks[name] = BytesSink(stream.size)
        self.restore_pages(sinks, threads=threads)
        return {name: sink.value() for name, sink in sinks.items()}

    def check(self) -> None:
        """Check, without reading pages, that every chunk of the tree is in an existing pack.

        :raises IntegrityError: the first thing that is missing.
        """
        self.locate()

    def locate(self) -> tuple[ChunkIndex, ChunkTable]:
        """Return an index with the tree's packs, and a table of where each of its chunks is stored, for
        callers that read them in their own order.

        :raises IntegrityError: the first thing that is missing.
        """
        index = self._index.load()
        return index, self._index.locate(
            [stream.extents for stream in self._manifest.streams.values()], index
        )

    def prefetch(self, names: Sequence[str], *, threads: int, memory: int) -> Prefetcher:
        """Start reading and decompressing up to `memory` bytes of chunks in the background, for a later
        :meth:`restore_pages` of exactly these files and process memories.

        :raises IntegrityError: a chunk is missing.
        """
        index = self._index.load()
        table = self._index.locate([self._stream(name).extents for name in names], index)
        limits = self._read_limits(table, threads, memory)
        return Prefetcher(self._repository, index, table, limits, threads=threads, memory=memory)

    def restore_pages(
        self,
        sinks: Mapping[str, PageSink],
        *,
        threads: int,
        progress: ProgressCallback | None = None,
        worker_init: Callable[[], None] | None = None,
        limits: ReadLimits | None = None,
        prefetcher: Prefetcher | None = None,
        downloads: int = 0,
        first_downloads: int = 0,
        memory: int = 0,
    ) -> None:
        """Write all pages of each stored file or process memory (stream) that is named in `sinks` to the
        `PageSink` given for it.

        Index errors, wrong sizes and missing packs are found before the first page is delivered. A damaged
        chunk is found only when it is read, and it is never delivered. The first error stops all threads and
        is raised.

        :param threads: threads that decompress and write, but no more than there are CPUs for. Each holds one
            read (`limits.longest` bytes) and one chunk. As many more, at least 4, read ahead; each holds one
            read.
        :param downloads: while the store is the bottleneck, up to this many threads read ahead, provided that
            all reads fit into `memory` bytes.
        :param first_downloads: the limit on downloads begins at this number, and then adapts to their
            measured speed (`RequestWindow`). With 0 the limit is fixed.
        :param prefetcher: what `prefetch` has returned for the same streams.
        :param progress: called by one thread at a time, with ascending numbers.
        :raises StreamMissingError: there is no stream of that name.
        :raises IntegrityError: what is stored can't be trusted.
        """
        streams = [self._stream(name).extents for name in sinks]
        index = self._index.load()
        table = self._index.locate(streams, index)

        delivery, zero_bytes = self._prepare_sinks(sinks, streams, table)

        prefetched = prefetcher.hand_over(table) if prefetcher else {}
        if limits is None:
            if prefetcher and prefetched:  # what was prefetched is of use only with the same reads
                limits = prefetcher.limits
            else:
                limits = self._read_limits(table, threads, memory)
        reads = plan_reads(table, limits)
        # Prefetched reads go first, so that their memory is free before the sinks need all of theirs.
        tasks = sorted(reads, key=lambda read: read not in prefetched)

        meter = ProgressCounter(progress, zero_bytes + delivery.bytes_of(slice(0, len(table))))
        if zero_bytes:
            meter.add(zero_bytes)
        monitor = PipelineMonitor()
        backend = self._repository.backend.with_cancellation(monitor.failed)
        repository = self._repository
        threads = min(threads, len(os.sched_getaffinity(0)))

        longest = max((read.length for read in reads), default=0)
        fetchers = max(threads, _MIN_FETCHERS)
        free_buffers: list[NDArray[np.uint8]] = []
        affordable_downloads = memory // max(longest, 1) - threads  # each worker thread holds a read too
        most_downloads = max(fetchers, min(downloads, affordable_downloads))
        window = TimedRequestWindow(most_downloads, first_downloads)

        def fetch(read: PackRead) -> _Fetched:
            if read in prefetched:
                chunks = prefetched.pop(read).result()
                if chunks is not None:  # else the prefetch has failed, and the read is repeated
                    return read, chunks.data, None
            try:
                buffer = free_buffers.pop()
            except IndexError:
                buffer = page_buffer(longest)
            with window.request(read.length):
                return read, read_stored(backend, index, read, buffer), buffer

        def worker() -> Callable[[_Fetched], None]:
            decoder = ChunkFetcher(backend, index, table, repository.config.key, repository.cipher)

            def work(fetched: _Fetched) -> None:
                read, content, buffer = fetched
                if buffer is None:  # prefetched, and so decoded already
                    delivery.write(read.rows, np.frombuffer(content, np.uint8))
                else:
                    decoder.deliver(read, content, delivery)
                    if len(free_buffers) < window.size + threads:  # the window may have shrunk
                        free_buffers.append(buffer)
                meter.add(delivery.bytes_of(read.rows))

            return work

        run_with_prefetch(
            monitor,
            tasks,
            fetch,
            worker,
            name="cw-pour",
            fetchers=fetchers,
            window=window,
            threads=threads,
            worker_init=worker_init,
        )

    def _prepare_sinks(
        self, sinks: Mapping[str, PageSink], streams: Sequence[Extents], table: ChunkTable
    ) -> tuple[Delivery, int]:
        """Have each sink clear its zero pages. Return where the other pages go, and the bytes cleared."""
        destinations = []
        zero_bytes = 0
        for sink, extents in zip(sinks.values(), streams, strict=True):
            data_runs, zero_runs = page_runs(extents)
            destinations.append(sink.destinations(data_runs))
            if len(zero_runs):
                sink.zero(zero_runs)
                zero_bytes += int(zero_runs[:, 1].sum())  # each row is a start and a length
        delivery = Delivery(table, plan_places(streams, table, len(self._manifest.chunks)), destinations)
        return delivery, zero_bytes

    def _read_limits(self, table: ChunkTable, threads: int, memory: int) -> ReadLimits:
        """Return limits that make reads longer than the default only as far as those of `threads` threads
        and their fetchers fit into `memory` bytes. With 0 there is no such bound.
        """
        read_size = self._repository.backend.read_size
        if memory:
            reads_in_memory = 2 * max(threads, _MIN_FETCHERS)
            read_size = min(read_size, max(ReadLimits.longest, memory // reads_in_memory))
        return ReadLimits.of(table, read_size)

    def _stream(self, name: str) -> ManifestStream:
        stream = self._manifest.streams.get(name)
        if stream is None:
            raise StreamMissingError(name=self._name, stream=name)
        return stream


class ProgressCounter:
    """Sums the bytes that several threads have processed, and reports the total to a callback."""

    def __init__(self, progress: ProgressCallback | None, total: int) -> None:
        self._progress = progress
        self._total = total
        self._done = 0
        self._lock = threading.Lock()

    def add(self, nbytes: int) -> None:
        with self._lock:
            self._done += nbytes
            if self._progress is not None:
                self._progress(self._done, self._total)
