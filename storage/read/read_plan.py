"""Planning a restore's reads: which byte ranges of which packs to fetch, and where each chunk goes. Pure.

Chunks are sorted by pack and offset, and neighbours are read together. So a restore reads packs from front to
back in large pieces, and decompresses each chunk once, however many files or processes contain it.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, fields

import numpy as np
from numpy.typing import NDArray

from cw_snapshot._system.destinations import RunArray
from cw_snapshot.storage.format.chunk_ids import Ids
from cw_snapshot.storage.format.index import ChunkIndex
from cw_snapshot.storage.format.manifest import ZERO, Extents
from cw_snapshot.storage.pages import PAGE_SIZE

_LEAST_LONG_READS = 24


@dataclass(frozen=True)
class ReadLimits:
    """Limits, in bytes, for merging neighbouring chunks into one read."""

    longest: int = 8 << 20
    """The most bytes to read from a pack in one request, unless a single chunk is longer."""
    gap: int = 256 << 10
    """The most unwanted bytes between two chunks of a pack that are read and discarded to save a request."""

    @classmethod
    def of(cls, table: ChunkTable, read_size: int) -> ReadLimits:
        """Return the limits for reading `table` from a store that prefers reads of `read_size` bytes. Reads
        are longer than the default only if there are enough of them to keep many in flight.
        """
        total_bytes = int(table.stored.sum(dtype=np.int64))
        useful_size = max(cls.longest, total_bytes // _LEAST_LONG_READS)
        return cls(longest=min(read_size, useful_size))


@dataclass(frozen=True)
class ChunkTable:
    """The chunks to read, as parallel arrays sorted by pack and offset."""

    ids: Ids
    pack: NDArray[np.uint32]
    """For each chunk to read, the pack that holds it, as a position in the index's list of packs
    (`ChunkIndex.packs`).
    """
    offset: NDArray[np.uint32]
    stored: NDArray[np.uint32]
    raw: NDArray[np.uint32]
    codec: NDArray[np.uint8]
    number: NDArray[np.int64]
    """For each chunk to read, its position in the caller's original list of chunk ids, such as a manifest's.
    The table itself is sorted by pack and offset, so this leads back to the caller's order.
    """

    def __len__(self) -> int:
        return len(self.pack)


@dataclass(frozen=True)
class PackRead:
    """One ranged read of a pack, and which of the chunks to read (rows of a `ChunkTable`) it covers."""

    pack: int
    offset: int
    length: int
    first: int
    last: int
    """The exclusive end of the range of chunks that this read covers, as a row number of the `ChunkTable`."""

    @property
    def rows(self) -> slice:
        return slice(self.first, self.last)


@dataclass(frozen=True)
class ChunkPlaces:
    """Where each chunk occurs in the files or process memories (streams) that are restored. The places of the
    chunk in row r of the `ChunkTable` are the array elements `bounds[r]` to `bounds[r + 1]`.
    """

    bounds: NDArray[np.int64]
    stream: NDArray[np.int64]
    """For each place, its stream, as a position in the list of those that are restored."""
    start: NDArray[np.uint64]
    """For each place, its memory address or file offset."""


def chunk_table(
    ids: Ids, numbers: NDArray[np.int64], rows: NDArray[np.int64], index: ChunkIndex
) -> ChunkTable:
    """Return a table of the pack, offset and sizes of the chunks to read, sorted by pack and offset.

    :param ids: a list of chunk ids, such as a manifest's.
    :param numbers: the positions in `ids` of the chunks to read.
    :param rows: the row of each of these chunks in `index`, the repository's chunk index.
    """
    locations = index.locations(rows)
    order = np.lexsort((locations.offset, locations.pack))
    return ChunkTable(
        ids=ids[numbers][order],
        pack=locations.pack[order],
        offset=locations.offset[order],
        stored=locations.stored[order],
        raw=locations.raw[order],
        codec=locations.codec[order],
        number=numbers[order],
    )


def select_rows(table: ChunkTable, rows: NDArray[np.int64]) -> ChunkTable:
    """Return a table of chunks to read that has only these rows of `table`. They must be ascending."""
    return ChunkTable(**{field.name: getattr(table, field.name)[rows] for field in fields(table)})


def _data_extents(extents: Extents) -> Extents:
    """Leave out the runs of zeros. For whole rows, `compress` is several times as fast as indexing."""
    return extents.compress(extents["chunk"] != ZERO)


def find_wrong_length(
    streams: Sequence[Extents], known: NDArray[np.int64], raw: NDArray[np.uint32]
) -> int | None:
    """Return the number (position in the manifest) of a chunk whose length in its pack differs from the
    length that the manifest gives it, or None.

    :param known: numbers of the chunks whose length in the pack is known.
    :param raw: that length in bytes, by number.
    """
    is_known = np.zeros(len(raw), dtype=np.bool_)
    is_known[known] = True
    for extents in streams:
        data_extents = _data_extents(extents)
        data_extents = data_extents.compress(is_known[data_extents["chunk"]])
        wrong = np.flatnonzero(
            raw[data_extents["chunk"]] != data_extents["pages"].astype(np.uint64) * PAGE_SIZE
        )
        if len(wrong):
            return int(data_extents["chunk"][wrong[0]])
    return None


def plan_reads(table: ChunkTable, limits: ReadLimits) -> list[PackRead]:
    """Return the ranged reads of packs that fetch every chunk in `table`, in the table's order. Neighbouring
    chunks share a read.
    """
    if not len(table):
        return []
    offset = table.offset.astype(np.int64)
    end = offset + table.stored
    # Split the chunks at each new pack and each large gap. Then cut each group into reads of at most
    # `limits.longest` bytes.
    needs_new_read = (table.pack[1:] != table.pack[:-1]) | (offset[1:] - end[:-1] > limits.gap)
    firsts = np.flatnonzero(np.concatenate([[True], needs_new_read])).tolist()
    reads = []
    for first, stop in zip(firsts, [*firsts[1:], len(table)], strict=True):
        while first < stop:
            begin = int(offset[first])
            fitting_end = first + int(np.searchsorted(end[first:stop], begin + limits.longest, side="right"))
            last = max(fitting_end, first + 1)
            length = int(end[last - 1]) - begin
            reads.append(
                PackRead(pack=int(table.pack[first]), offset=begin, length=length, first=first, last=last)
            )
            first = last
    return reads


def wanted_chunks(streams: Sequence[Extents]) -> NDArray[np.int64]:
    """Return which chunks are needed to restore these files or process memories, as ascending positions in
    the manifest's list of chunks.
    """
    numbers = [extents["chunk"][extents["chunk"] != ZERO] for extents in streams]
    chunk_count = max(
        (int(numbers_of_stream.max()) + 1 for numbers_of_stream in numbers if len(numbers_of_stream)),
        default=0,
    )
    # A mask in place of np.unique, which loads another part of numpy and so takes 50 ms.
    is_wanted = np.zeros(chunk_count, dtype=np.bool_)
    for numbers_of_stream in numbers:
        is_wanted[numbers_of_stream] = True
    return np.flatnonzero(is_wanted)


def plan_places(streams: Sequence[Extents], table: ChunkTable, chunk_count: int) -> ChunkPlaces:
    """Find for every chunk in `table` the files or process memories (`streams`) that contain it, and its
    addresses in them.
    """
    row_of = np.zeros(chunk_count, dtype=np.int64)
    row_of[table.number] = np.arange(len(table))
    data_extents = [_data_extents(extents) for extents in streams]
    stream = np.repeat(np.arange(len(data_extents)), [len(extents) for extents in data_extents])
    start = np.concatenate([np.zeros(0, np.uint64), *(extents["start"] for extents in data_extents)])
    chunk = np.concatenate([np.zeros(0, np.uint32), *(extents["chunk"] for extents in data_extents)])

    # Sort the places by their chunk's row, and count how many each row has.
    row = row_of[chunk]
    order = np.argsort(row, kind="stable")
    bounds = np.zeros(len(table) + 1, dtype=np.int64)
    np.cumsum(np.bincount(row, minlength=len(table)), out=bounds[1:])
    return ChunkPlaces(bounds=bounds, stream=stream[order], start=start[order])


def page_runs(extents: Extents) -> tuple[RunArray, RunArray]:
    """Return the ranges of a stream's pages that hold data, and those that are all zeros."""
    runs = np.empty((len(extents), 2), np.uint64)
    runs[:, 0] = extents["start"]
    runs[:, 1] = extents["pages"]
    runs[:, 1] *= PAGE_SIZE
    is_zero = extents["chunk"] == ZERO
    return runs.compress(~is_zero, axis=0), runs.compress(is_zero, axis=0)
