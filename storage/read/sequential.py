"""Reading a stored tree in address order, with read-ahead, in order to store it again in another repository.

A restore gets its pages in the order of the packs. Storing them again needs one file or process memory after
the other, each from its first address to its last. So the chunks are listed in that order, and the list is
divided into steps (`ReadAheadStep`). While one step is consumed, the chunks of the next are fetched
together, in the order of the packs. Data that was stored consecutively is thus read in large requests, and
one request can fetch many small files.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from itertools import accumulate, pairwise
from types import TracebackType

import numpy as np
from numpy.typing import NDArray

from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.manifest import ZERO, Extents, ManifestStream
from cw_snapshot.storage.interfaces import PageSource
from cw_snapshot.storage.pages import PAGE_SIZE, Run
from cw_snapshot.storage.read.fetch import ChunkFetcher
from cw_snapshot.storage.read.read_plan import ChunkTable, PackRead, ReadLimits, plan_reads, select_rows
from cw_snapshot.storage.read.reader import TreeReader

_Chunk = NDArray[np.uint8]


@dataclass(frozen=True)
class ReadAheadLimits:
    """Memory limits for reading ahead, in bytes of decompressed chunks."""

    step: int = 32 << 20
    """The bytes of chunks that are read ahead as one step. Two steps are in memory: one being consumed, one
    being read.
    """
    kept: int = 0
    """The size in bytes of the cache for chunks that occur again later in the tree. Chunks that do not fit
    are read again.
    """


@dataclass(frozen=True)
class ReadAheadStep:
    """Chunks that are read ahead together, when a stored tree is read in address order."""

    stop: int
    """Where this step ends (exclusive), as a position in the sequence of all the tree's chunks in
    address order, repeats included.
    """
    fetch: Sequence[int]
    """The chunks to fetch from the store for this step, each once, as positions in the
    manifest's list of chunks.
    """
    stay: Sequence[int]
    """The chunks that are fetched with this step and then stay in memory, because a later
    step needs them again.
    """
    drop: Sequence[int]
    """The chunks to free from memory once this step is consumed, as positions in the
    manifest's list of chunks.
    """


def plan_steps(
    uses: NDArray[np.int64], sizes: NDArray[np.int64], limits: ReadAheadLimits
) -> list[ReadAheadStep]:
    """Divide a tree's chunks, in address order, into steps that are read ahead together, and decide which
    chunks stay cached between steps. Pure.

    :param uses: the chunks in the order in which they are needed, repeats included, as positions in the
        manifest's list.
    :param sizes: the size in bytes of each chunk in that list.
    """
    last = np.zeros(len(sizes), dtype=np.int64)
    last[uses] = np.arange(len(uses))  # for a repeated number, the last one wins
    order = uses.tolist()
    bytes_of = sizes.tolist()
    last_use = last.tolist()
    steps: list[ReadAheadStep] = []
    cached: set[int] = set()
    cache_room = limits.kept
    position = 0
    while position < len(order):
        # Gather the next step. `fetch` is an ordered set of its chunks that are not cached.
        fetch: dict[int, None] = {}
        drop: list[int] = []
        nbytes = 0
        while position < len(order) and nbytes < limits.step:
            number = order[position]
            if number in cached:
                if last_use[number] == position:
                    drop.append(number)
            elif number not in fetch:
                fetch[number] = None
                nbytes += bytes_of[number]
            position += 1
        cached.difference_update(drop)
        cache_room += sum(bytes_of[number] for number in drop)

        # Cache the fetched chunks that a later step needs, as far as there is room.
        stay = []
        for number in fetch:
            if last_use[number] >= position and bytes_of[number] <= cache_room:
                stay.append(number)
                cache_room -= bytes_of[number]
            else:
                drop.append(number)
        cached.update(stay)
        steps.append(ReadAheadStep(stop=position, fetch=list(fetch), stay=stay, drop=drop))
    return steps


class SequentialReader:
    """Offers each file and process memory of a stored tree as a `PageSource`, so that it can be stored again
    elsewhere. Use it as a context manager, so that its threads end.
    """

    def __init__(
        self,
        repository: Repository,
        reader: TreeReader,
        *,
        threads: int,
        worker_init: Callable[[], None] | None = None,
        limits: ReadAheadLimits | None = None,
    ) -> None:
        """Locate all chunks and start reading.

        :param threads: threads that read and decompress.
        :param worker_init: called first in each thread.
        :raises IntegrityError: something is missing.
        """
        self._streams = reader.streams.values()
        self._index, self._table = reader.locate()
        self._repository = repository
        self._stopped = threading.Event()
        self._backend = repository.backend.with_cancellation(self._stopped.is_set)
        numbers_by_stream = [stream.extents["chunk"] for stream in self._streams]
        numbers = np.concatenate([np.zeros(0, np.uint32), *numbers_by_stream])
        self._uses = numbers[numbers != ZERO].astype(np.int64)
        count = int(self._uses.max(initial=-1)) + 1
        sizes = np.zeros(count, dtype=np.int64)
        sizes[self._table.number] = self._table.raw
        self._rows = np.zeros(count, dtype=np.int64)
        self._rows[self._table.number] = np.arange(len(self._table))
        self._steps = plan_steps(self._uses, sizes, limits or ReadAheadLimits())
        self._pool = ThreadPoolExecutor(threads, "cw-ahead", initializer=worker_init)

    def __enter__(self) -> SequentialReader:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._stopped.set()
        self._pool.shutdown(cancel_futures=True)

    def sources(self) -> Iterator[tuple[ManifestStream, PageSource]]:
        """Yield every stored file or process memory of the tree, with a `PageSource` of its pages. Read each
        to its end before asking for the next.
        """
        chunks = self._chunks()
        for stream in self._streams:
            yield stream, _StreamPages(stream.extents, chunks)

    def _chunks(self) -> Iterator[_Chunk]:
        """Yield the bytes of the tree's chunks in address order, one file or process after the other, repeats
        included.
        """
        in_memory: dict[int, _Chunk] = {}
        position = 0
        next_reads = self._begin(self._steps[0]) if self._steps else []
        for number, step in enumerate(self._steps):
            current_reads = next_reads
            next_reads = self._begin(self._steps[number + 1]) if number + 1 < len(self._steps) else []
            while current_reads:  # popped, so that no future keeps its chunks alive
                in_memory.update(current_reads.pop().result())
            for use in self._uses[position : step.stop].tolist():
                yield in_memory[use]
            position = step.stop
            for chunk in step.drop:
                del in_memory[chunk]
            for chunk in step.stay:  # a view would keep the buffer of its whole read alive
                in_memory[chunk] = in_memory[chunk].copy()

    def _begin(self, step: ReadAheadStep) -> list[Future[dict[int, _Chunk]]]:
        """Start reading a step's chunks in the background, and return a future for
        each request.
        """
        table = select_rows(self._table, np.sort(self._rows[np.array(step.fetch, dtype=np.int64)]))
        return [self._pool.submit(self._read, table, read) for read in plan_reads(table, ReadLimits())]

    def _read(self, table: ChunkTable, read: PackRead) -> dict[int, _Chunk]:
        key = self._repository.config.key
        cipher = self._repository.cipher
        fetcher = ChunkFetcher(self._backend, self._index, table, key, cipher)
        sizes = table.raw[read.rows].tolist()
        chunks = np.empty(sum(sizes), np.uint8)
        fetcher.decode(read, chunks)
        places = zip(table.number[read.rows].tolist(), pairwise([0, *accumulate(sizes)]), strict=True)
        return {number: chunks[begin:end] for number, (begin, end) in places}


class _StreamPages:
    """Offers the pages of one stored file or process memory as a `PageSource`, for storing them again. Its
    consumer must read them in ascending order: each read delivers the next bytes, whatever address it asks
    for.
    """

    def __init__(self, extents: Extents, chunks: Iterator[_Chunk]) -> None:
        self._extents = extents
        self._chunks = chunks
        self._pieces = iter(zip(extents["pages"].tolist(), extents["chunk"].tolist(), strict=True))
        self._data: _Chunk | None = None
        """The chunk that is being delivered; None during a run of zero pages."""
        self._position = self._end = 0
        """How many bytes of the current chunk or run of zero pages were delivered; `_end` is its length."""

    def runs(self) -> list[Run]:
        """Return the stream's ranges of pages, with adjacent extents joined."""
        start = self._extents["start"].astype(np.uint64)
        end = start + self._extents["pages"].astype(np.uint64) * np.uint64(PAGE_SIZE)
        begins_run = np.ones(len(start), dtype=np.bool_)
        begins_run[1:] = start[1:] != end[:-1]
        first = np.flatnonzero(begins_run)
        ends = end[np.append(first[1:], len(end)) - 1] if len(first) else end
        return list(zip(start[first].tolist(), (ends - start[first]).tolist(), strict=True))

    def read_into(self, start: int, buffer: memoryview) -> None:
        target = np.frombuffer(buffer, np.uint8)  # numpy copies without the GIL
        filled = 0
        while filled < len(buffer):
            if self._position == self._end:
                pages, chunk = next(self._pieces)
                self._data = None if chunk == ZERO else next(self._chunks)
                self._position = 0
                self._end = pages * PAGE_SIZE
            count = min(self._end - self._position, len(buffer) - filled)
            target[filled : filled + count] = (
                0 if self._data is None else self._data[self._position : self._position + count]
            )
            self._position += count
            filled += count

    def finish(self) -> None:
        """Release the last chunk. Nothing needs checking: every chunk was verified against its id."""
        self._data = None
