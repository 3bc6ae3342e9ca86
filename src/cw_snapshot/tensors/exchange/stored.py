"""A checkpoint in a repository as the source of an export.

An export first writes its files with a gap for each tensor. Then each rank's stream is read once, from front
to back, and its bytes go to their positions. Reading in the order of the files would instead cost a request
for each tensor and rank.

A `Piece`, or *box*, is a range of a tensor's indexes. A rank's *stream* has the bytes of the pieces that the
rank has stored, its *shards*, one after the other. `StoredState.fill` has three stages:

1. `_plan` lists the ranges to copy from the streams into each gap.
2. `_copy_all` fetches them, in batches of one rank.
3. `_finish_gaps` reorders the bytes of shards that are not whole rows, and writes the checksums.

Up to 32 ranks are read at a time.
"""

from __future__ import annotations

import os
import zlib
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from itertools import chain, groupby
from typing import NamedTuple

import numpy as np

from cw_snapshot._system.json_types import checked
from cw_snapshot.storage.read.planned_copy import PlannedCopy
from cw_snapshot.tensors.entries import Entry
from cw_snapshot.tensors.exchange.archives import FileGap
from cw_snapshot.tensors.exchange.boxes import BoxIndex, check_cover, cut, dense_strides, position
from cw_snapshot.tensors.exchange.nesting import FlatState, parse_path, tag_of
from cw_snapshot.tensors.layout import Piece
from cw_snapshot.tensors.streams import CheckpointValues, RankReader, Route

WINDOW = 64 << 20
"""The bytes of tensors that are fetched at once."""
RANKS_AT_ONCE = 32
"""The most ranks that are read at once, if each has little."""
_FILES_AT_ONCE = 16
"""The most files that one thread holds open, so that all stay below the usual limit of 1,024."""
_FEWEST_THREADS = 8
"""Each thread makes one request at a time, and a few requests do not saturate a network."""
_PLANS_AT_ONCE = 256
"""How many batches get their `PlannedCopy` at once. Each has a row for each chunk, so all would be large."""
_CHECKED_AT_ONCE = 1 << 20


class _RangeCopy(NamedTuple):
    """`size` bytes to copy from the offset `source` of a rank's stream to the offset `at` of a file."""

    source: int
    size: int
    file: str
    at: int


@dataclass
class _RankBatch:
    """Ranges of one rank's stream, by the name of the file that gets them."""

    rank: RankReader
    routes: dict[str, list[Route]] = field(default_factory=dict)
    nbytes: int = 0


class _Interleaving(NamedTuple):
    """A box at the offset `at` of a file whose bytes must still be put in order.

    Its parts, such as shards of columns, are first written one after the other. To write them where they
    belong would take a system call for each row of each part.
    """

    box: Piece
    parts: Sequence[Piece]
    at: int


class StoredState:
    """A checkpoint's entries, in which each tensor is a `Piece`. Inconsistent manifests raise ValueError.

    :param progress: is called with the number of bytes of each window that was fetched.
    """

    def __init__(self, entry: Entry, progress: Callable[[int], None]) -> None:
        self._progress = progress
        self._places: dict[str, dict[Piece, tuple[RankReader, int]]] = {name: {} for name in entry.tensors}
        """By a tensor's name and piece: the rank that has the piece, and its offset in the stream."""
        for rank in entry.ranks:
            for piece, (stream_offset, size) in rank.places.items():
                if size != piece.nbytes:
                    raise ValueError(f"a piece of {piece.name[:200]!r} has {size} bytes, not {piece.nbytes}")
                if size:
                    self._places[piece.name][piece] = (rank, stream_offset)
        for name, whole in entry.tensors.items():
            check_cover(whole, self.shards(name))

        self.flat = FlatState(dict(entry.tensors))
        for values in entry.metadata:
            fields = checked(values, CheckpointValues, "its metadata")
            self.flat.entries.update(fields["objects"])
            self.flat.paths.update({name: parse_path(path) for name, path in fields["paths"].items()})
            self.flat.outline = fields.get("outline", self.flat.outline)
        for value in list(self.flat.entries.values()):
            if tag_of(value) == "subclass":  # its inner tensors mean nothing without the class
                inner_tensors = value["subclass"][-1]
                for _attribute, inner_name in inner_tensors:
                    self.flat.entries.pop(inner_name, None)

    def shards(self, name: str) -> list[Piece]:
        """Return the pieces of a tensor that the ranks have stored, without empty pieces."""
        return list(self._places[name])

    def are_equal(self, first: Piece, second: Piece) -> bool:
        """Return whether two tensors have the same shards with the same bytes. This fetches both."""
        first_places = self._places[first.name]
        second_places = {
            replace(shard, name=first.name): place for shard, place in self._places[second.name].items()
        }
        step = WINDOW // (2 * _FEWEST_THREADS)

        def has_equal_bytes(task: tuple[Piece, int]) -> bool:
            shard, offset = task
            buffers = np.empty((2, min(step, shard.nbytes - offset)), np.uint8)
            for (rank, stream_offset), buffer in zip(
                (first_places[shard], second_places[shard]), buffers, strict=True
            ):
                rank.read([(stream_offset + offset, buffer)], threads=1)
            return np.array_equal(buffers[0], buffers[1])

        tasks = [(shard, offset) for shard in first_places for offset in range(0, shard.nbytes, step)]
        with _thread_pool(_FEWEST_THREADS) as pool:
            return first_places.keys() == second_places.keys() and all(pool.map(has_equal_bytes, tasks))

    def fill(self, gaps: Sequence[FileGap]) -> None:
        """Write the tensors' bytes and their checksums into closed files, which have their full size and
        a hole for each gap.
        """
        copies: dict[RankReader, list[_RangeCopy]] = defaultdict(list)
        interleavings = [self._plan(gap, copies) for gap in gaps]
        batches = [batch for rank, rank_copies in copies.items() for batch in _batches(rank, rank_copies)]
        largest_batch = max((batch.nbytes for batch in batches), default=1)

        unreported_bytes = 0
        with _thread_pool(min(WINDOW // largest_batch, RANKS_AT_ONCE)) as pool:
            for nbytes in _copy_all(batches, pool):
                unreported_bytes += nbytes
                if unreported_bytes >= WINDOW:
                    self._progress(unreported_bytes)
                    unreported_bytes = 0
        self._progress(unreported_bytes)

        tasks = list(zip(gaps, interleavings, strict=True))
        with _thread_pool(_FEWEST_THREADS) as pool:
            list(pool.map(_finish_gaps, _groups(tasks)))

    def _plan(self, gap: FileGap, copies: dict[RankReader, list[_RangeCopy]]) -> list[_Interleaving]:
        """Add the copies that fill a gap, and return what must be put in order after them."""
        places = self._places[gap.piece.name]
        shards = [gap.piece] if gap.piece in places else sorted(places, key=lambda shard: shard.offsets)
        file_offset = gap.at
        if _are_rows(shards, gap.piece):
            for shard in shards:
                rank, source = places[shard]
                copies[rank].append(_RangeCopy(source, shard.nbytes, gap.file, file_offset))
                file_offset += shard.nbytes
            return []

        # The shards don't simply follow each other. Work in boxes that are small enough to reorder in memory.
        index = BoxIndex(shards)
        interleavings = []
        for box in cut(gap.piece, max(WINDOW // (2 * _FEWEST_THREADS), gap.piece.width)):
            parts = []
            for number in index.touching(box):
                shard = shards[number]
                part = shard.overlap(box)
                assert part
                rank, source = places[shard]
                source += position(shard, part, dense_strides(shard.sizes))
                copies[rank].append(_RangeCopy(source, part.nbytes, gap.file, file_offset))
                file_offset += part.nbytes
                parts.append(part)
            if len(parts) > 1:
                interleavings.append(_Interleaving(box, parts, file_offset - box.nbytes))
        return interleavings


def _are_rows(shards: Sequence[Piece], piece: Piece) -> bool:
    """Return whether the shards' bytes, one behind the other, are those of the piece."""
    whole_rows = all(shard.sizes[1:] == piece.sizes[1:] for shard in shards)
    return whole_rows and sum(shard.nbytes for shard in shards) == piece.nbytes


@contextmanager
def _thread_pool(count: int) -> Iterator[ThreadPoolExecutor]:
    """Yield a pool that begins no further task after an error or an interrupt."""
    pool = ThreadPoolExecutor(count)
    try:
        yield pool
    finally:
        pool.shutdown(cancel_futures=True)


def _batches(rank: RankReader, copies: Iterable[_RangeCopy]) -> Iterator[_RankBatch]:
    """Divide a rank's copies into what one thread does at once, in the order of the stream."""
    limit = WINDOW // _FEWEST_THREADS
    batch = _RankBatch(rank)
    for copy in sorted(copies):
        batched_bytes = 0
        while batched_bytes < copy.size:
            size = min(copy.size - batched_bytes, limit - batch.nbytes)
            batch.routes.setdefault(copy.file, []).append(
                (copy.source + batched_bytes, size, copy.at + batched_bytes)
            )
            batch.nbytes += size
            batched_bytes += size
            if batch.nbytes == limit or len(batch.routes) == _FILES_AT_ONCE:
                yield batch
                batch = _RankBatch(rank)
    if batch.nbytes:
        yield batch


def _copy_all(batches: Sequence[_RankBatch], pool: ThreadPoolExecutor) -> Iterator[int]:
    """Fetch and write the batches, and yield the number of bytes of each."""
    for first in range(0, len(batches), _PLANS_AT_ONCE):
        next_batches = batches[first : first + _PLANS_AT_ONCE]
        plans = [batch.rank.plan(chain(*batch.routes.values())) for batch in next_batches]
        yield from pool.map(_copy, next_batches, plans)


def _copy(batch: _RankBatch, plan: PlannedCopy) -> int:
    with ExitStack() as files:
        holes = {files.enter_context(_opened(name)): routes for name, routes in batch.routes.items()}
        batch.rank.fill_holes(plan, holes)
    return batch.nbytes


_Unfinished = tuple[FileGap, Sequence[_Interleaving]]


def _groups(tasks: Iterable[_Unfinished]) -> Iterator[list[_Unfinished]]:
    """Join the gaps that begin in one window of one file, since a DCP folder has a gap for each shard."""

    def window_of(task: _Unfinished) -> tuple[str, int]:
        gap, _ = task
        return gap.file, gap.at // WINDOW

    return (list(group) for _, group in groupby(tasks, window_of))


def _finish_gaps(tasks: Sequence[_Unfinished]) -> None:
    """Put the bytes of some gaps of one file in order, and write their checksums."""
    first_gap, _ = tasks[0]
    with _opened(first_gap.file) as file:
        for gap, interleavings in tasks:
            for interleaving in interleavings:
                _interleave(file, interleaving)
            if gap.checksums_at:
                checksum = 0
                end = gap.at + gap.piece.nbytes
                for offset in range(gap.at, end, _CHECKED_AT_ONCE):
                    checksum = zlib.crc32(_read(file, offset, min(_CHECKED_AT_ONCE, end - offset)), checksum)
                for offset in gap.checksums_at:
                    _write(file, offset, memoryview(checksum.to_bytes(4, "little")))


def _interleave(file: int, interleaving: _Interleaving) -> None:
    box, parts, offset = interleaving
    rest = np.frombuffer(_read(file, offset, box.nbytes), np.uint8)
    ordered = np.empty(box.nbytes, np.uint8)
    for part in parts:
        view = box.view(ordered, part)
        view[...] = rest[: view.size].reshape(view.shape)
        rest = rest[view.size :]
    _write(file, offset, ordered.data)


@contextmanager
def _opened(name: str) -> Iterator[int]:
    descriptor = os.open(name, os.O_RDWR | os.O_NOFOLLOW)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _read(file: int, offset: int, size: int) -> bytes:
    data = b""
    while len(data) < size:
        more = os.pread(file, size - len(data), offset + len(data))
        if not more:
            raise OSError("the file has shrunk while it was written")
        data += more
    return data


def _write(file: int, offset: int, data: memoryview) -> None:
    written_bytes = 0
    while written_bytes < len(data):
        written_bytes += os.pwrite(file, data[written_bytes:], offset + written_bytes)
