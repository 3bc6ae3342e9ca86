"""Pages and ranges of pages, and how the ranges to be stored are divided into reads of equal size."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from cw_snapshot.errors import InternalError

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray

PAGE_SIZE = 4096
"""Size of a page in bytes. Every address and every length of a chunk or a range of pages is a
multiple of it.
"""

ADDRESS_LIMIT = 1 << 64
"""The exclusive upper bound of the memory addresses and file offsets of stored pages."""

Bytes = bytes | bytearray | memoryview

Run = tuple[int, int]
"""A range of pages as (start address, bytes), both multiples of `PAGE_SIZE`."""


def page_buffer(nbytes: int) -> NDArray[np.uint8]:
    """Allocate page-aligned memory.

    Large arrays otherwise begin 16 bytes into a page, and there the kernel's copies of whole pages take three
    times as long (measured on AMD EPYC, Zen 3).
    """
    # Late: commands that touch no pages import this module too.
    import numpy as np

    room = np.empty(nbytes + PAGE_SIZE, np.uint8)
    begin = -room.ctypes.data % PAGE_SIZE
    return room[begin : begin + nbytes]


def round_up(nbytes: int) -> int:
    """Round `nbytes` up to a multiple of the page size."""
    return -(-nbytes // PAGE_SIZE) * PAGE_SIZE


def check_runs(runs: Sequence[Run]) -> None:
    """Raise `InternalError` unless `runs` are page-aligned, ascending and don't overlap."""
    end = 0
    for start, nbytes in runs:
        is_aligned = start % PAGE_SIZE == 0 and nbytes % PAGE_SIZE == 0
        if not is_aligned or nbytes <= 0:
            raise InternalError(what=f"page run ({start:#x}, {nbytes}) is not made of whole pages")
        if start < end or start + nbytes > ADDRESS_LIMIT:
            raise InternalError(what=f"page run ({start:#x}, {nbytes}) overlaps the one before or the end")
        end = start + nbytes


def split_runs(runs: Sequence[Run], at: int) -> tuple[list[Run], list[Run]]:
    """Split `runs`, ranges of pages as (address, bytes), into the first `at` bytes and the rest. `at` is a
    multiple of the page size.
    """
    before = []
    after = []
    for start, nbytes in runs:
        bytes_before = min(max(at, 0), nbytes)
        if bytes_before:
            before.append((start, bytes_before))
        if bytes_before < nbytes:
            after.append((start + bytes_before, nbytes - bytes_before))
        at -= nbytes
    return before, after


def read_units(runs: Sequence[Run], unit: int) -> Iterator[list[Run]]:
    """Slice `runs`, ranges of pages as (address, bytes), into groups of `unit` bytes, each to be read into
    one buffer. The last group may be smaller.
    """
    pieces: list[Run] = []
    room = unit
    for begin, nbytes in runs:
        start = begin
        remaining = nbytes
        while remaining:
            piece_size = min(remaining, room)
            pieces.append((start, piece_size))
            start += piece_size
            remaining -= piece_size
            room -= piece_size
            if not room:
                yield pieces
                pieces = []
                room = unit
    if pieces:
        yield pieces
