"""Reading the pages to store in batches of whole chunks, and putting the processed batches back in order.

A batch is what one read fills: a pooled buffer, with the chunk boundaries in it. Several threads process the
batches of one file or process memory (a stream), so they finish in any order. `StreamState` restores the
address order, because that order in the packs lets a restore read sequentially.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import TypeVar

import numpy as np
from numpy.typing import NDArray

from cw_snapshot.storage.format.chunk_ids import Ids, ids_from_bytes
from cw_snapshot.storage.format.chunker import ChunkBoundaries, ChunkerParams, as_pages, find_boundaries
from cw_snapshot.storage.format.manifest import EXTENT, ZERO, Extents
from cw_snapshot.storage.format.packs import Frame
from cw_snapshot.storage.interfaces import PageSource
from cw_snapshot.storage.pages import PAGE_SIZE, Run, page_addresses, read_units
from cw_snapshot.storage.pipeline import BufferPool

Buffer = NDArray[np.uint8]
T = TypeVar("T")


def buffer_size(unit: int, params: ChunkerParams) -> int:
    """Return the size in bytes of a buffer into which `unit` bytes of pages are read for chunking. It has
    extra room for an unfinished chunk from the end of the previous buffer, which is copied to its front.
    """
    return unit + params.maximum


@dataclass(frozen=True)
class ChunkedBuffer:
    """A buffer of pages and its chunk boundaries. The pages of an unfinished last chunk (from
    `cuts.open_from` on) are repeated in the next buffer.
    """

    buffer: Buffer
    cuts: ChunkBoundaries

    def chunks(self) -> list[memoryview]:
        """Return a view of each chunk's bytes, in order."""
        data = ~self.cuts.zero
        begins = self.cuts.first[data] * PAGE_SIZE
        ends = begins + self.cuts.pages[data] * PAGE_SIZE
        view = self.buffer.data
        return [view[begin:end] for begin, end in zip(begins.tolist(), ends.tolist(), strict=True)]

    @property
    def nbytes(self) -> int:
        """The size of the buffer's finished chunks and runs of zero pages, in bytes."""
        return int(self.cuts.pages.sum()) * PAGE_SIZE

    @property
    def zero_bytes(self) -> int:
        return int(self.cuts.pages[self.cuts.zero].sum()) * PAGE_SIZE


def read_batches(
    source: PageSource, runs: Sequence[Run], pool: BufferPool[Buffer], params: ChunkerParams, unit: int
) -> Iterator[ChunkedBuffer]:
    """Read the page ranges `runs` from `source`, `unit` bytes at a time, and yield each filled buffer with
    its chunk boundaries.

    Every buffer comes from `pool`, and the consumer must give it back there. This generator itself never
    holds more than one.
    """
    left = sum(nbytes for _, nbytes in runs)
    carry, carried, carried_from = np.empty(params.maximum, dtype=np.uint8), 0, 0
    for pieces in read_units(runs, unit):
        buffer = pool.take()
        buffer[:carried] = carry[:carried]
        fill = carried
        for start, nbytes in pieces:
            source.read_into(start, buffer[fill : fill + nbytes].data)
            fill += nbytes
            left -= nbytes
        if carried:
            pieces.insert(0, (carried_from, carried))
        addresses = page_addresses(pieces)
        cuts = find_boundaries(as_pages(buffer[:fill]), addresses, params, last=not left)
        open_at = cuts.open_from * PAGE_SIZE
        carried = fill - open_at
        if carried:
            carry[:carried] = buffer[open_at:fill]
            carried_from = int(addresses[cuts.open_from])
        yield ChunkedBuffer(buffer, cuts)


@dataclass
class BatchResult:
    """One buffer of pages after hashing and compression: the ids of all its chunks, and the compressed data
    of those that must be stored.
    """

    cut: ChunkedBuffer
    ids: bytes
    frames: list[Frame]


@dataclass(frozen=True)
class StoredStream:
    """How one file or one process's memory was cut into chunks."""

    name: str
    size: int | None
    """Bytes, for a file; None for memory."""
    extents: Extents
    """The runs of pages in address order. Their field `chunk` is `ZERO` for zero pages, and otherwise 0."""
    ids: Ids
    """The chunk id of each run that is not `ZERO`, in order."""


def join_parts(parts: Sequence[StoredStream]) -> list[StoredStream]:
    """Return one stream for each name among `parts`, with the pages of all its parts in address order."""
    by_name: dict[str, list[StoredStream]] = {}
    for part in parts:
        by_name.setdefault(part.name, []).append(part)
    joined = []
    for name, own in by_name.items():
        if len(own) == 1:
            joined.append(own[0])
            continue
        extents = np.concatenate([part.extents for part in own])
        order = np.argsort(extents["start"], kind="stable")
        id_order = np.argsort(extents["start"][extents["chunk"] != ZERO], kind="stable")
        ids = np.concatenate([part.ids for part in own])
        joined.append(StoredStream(name, own[0].size, extents[order], ids[id_order]))
    return joined


@dataclass
class StreamState:
    """The progress of storing one file or one process's memory. Hold the lock `PipelineMonitor.changed` to
    change it.
    """

    name: str
    size: int | None
    lane: str
    turn: int = 0
    """How many buffers of pages of this file or process memory belong at the end of the address order,
    although they were read first. Reading may begin in the middle, go on to the highest address, and then
    wrap around to the lowest; this counts the buffers before the wrap.
    """
    submitted: int = 0
    """The number of buffers of pages queued for hashing and compression so far, which is the sequence number
    of the next.
    """
    appended: int = 0
    """How many buffers of pages of this file or process memory have had their new chunks put into packs.
    Buffers go into packs in the order in which they were read, so this is also the sequence number of the
    next one.
    """
    waiting: dict[int, BatchResult] = field(default_factory=dict)
    """The buffers of pages that are hashed and compressed, but wait for their turn to go into a pack, by
    sequence number.
    """
    cuts: list[ChunkBoundaries] = field(default_factory=list)
    ids: list[bytes] = field(default_factory=list)

    def stored(self) -> StoredStream:
        """Return the stream's runs of pages and chunk ids in address order. Call it once all is appended."""
        extents = np.zeros(sum(len(cuts.first) for cuts in self.cuts), dtype=EXTENT)
        if len(extents):
            ordered = self._in_address_order(self.cuts)
            extents["start"] = np.concatenate([cuts.start for cuts in ordered])
            extents["pages"] = np.concatenate([cuts.pages for cuts in ordered])
            extents["chunk"][np.concatenate([cuts.zero for cuts in ordered])] = ZERO
        ids = ids_from_bytes(b"".join(self._in_address_order(self.ids)))
        return StoredStream(self.name, self.size, extents, ids)

    def _in_address_order(self, batches: list[T]) -> list[T]:
        return batches[self.turn :] + batches[: self.turn]
