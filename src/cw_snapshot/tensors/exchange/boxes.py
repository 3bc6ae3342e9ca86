"""Cutting tensors into boxes whose bytes are adjacent, so that no tensor has to fit into memory. Pure.

A box is a `Piece`: a range of indexes in each dimension of a tensor.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import replace

import numpy as np

from cw_snapshot.tensors.layout import Piece, Shape


def dense_strides(sizes: Shape) -> Shape:
    """Return the strides of C order, in elements."""
    return tuple(math.prod(max(size, 1) for size in sizes[axis + 1 :]) for axis in range(len(sizes)))


def position(outer: Piece, inner: Piece, strides: Shape) -> int:
    """Return the distance in bytes from the first element of `outer` to the first element of `inner`."""
    steps = zip(inner.offsets, outer.offsets, strides, strict=True)
    return sum((offset - origin) * stride for offset, origin, stride in steps) * outer.width


def boxes_between(piece: Piece, start: int, end: int) -> Iterator[Piece]:
    """Yield in order the boxes that make up the piece's bytes from `start` to `end`, both whole elements.

    What such a box has in common with any other piece is adjacent in that other piece's bytes too.
    """
    strides = dense_strides(piece.sizes)
    element = start // piece.width
    end_element = end // piece.width
    if not piece.sizes and element < end_element:  # a scalar
        yield piece
        return
    while element < end_element:
        index = [element // stride % size for stride, size in zip(strides, piece.sizes, strict=True)]
        # The largest box runs along the outermost axis of which a whole step begins here and still fits.
        axis = next(
            axis
            for axis, stride in enumerate(strides)
            if element % stride == 0 and stride <= end_element - element
        )
        count = min(piece.sizes[axis] - index[axis], (end_element - element) // strides[axis])
        offsets = tuple(origin + step for origin, step in zip(piece.offsets, index, strict=True))
        sizes = (1,) * axis + (count,) + piece.sizes[axis + 1 :]
        yield replace(piece, offsets=offsets, sizes=sizes)
        element += count * strides[axis]


def cut(piece: Piece, limit: int) -> Iterator[Piece]:
    """Yield in order boxes of at most `limit` bytes that make up the piece. An empty piece has none."""
    # Cut between the rows of the outermost dimension whose rows fit the limit.
    row_sizes = (stride * piece.width for stride in dense_strides(piece.sizes))
    row_size = next((size for size in row_sizes if size <= limit), piece.width)
    step = limit - limit % row_size
    for start in range(0, piece.nbytes, step):
        yield from boxes_between(piece, start, min(start + step, piece.nbytes))


class BoxIndex:
    """Finds those of a tensor's many pieces that a box touches."""

    def __init__(self, pieces: Sequence[Piece]) -> None:
        self._starts = np.array([piece.offsets for piece in pieces], np.int64)
        self._ends = self._starts + np.array([piece.sizes for piece in pieces], np.int64)

    def touching(self, box: Piece) -> list[int]:
        """Return the pieces' numbers, in rising order."""
        start = np.array(box.offsets, np.int64)
        inside = (self._starts < start + np.array(box.sizes, np.int64)) & (self._ends > start)
        return [int(number) for number in np.flatnonzero(inside.all(axis=1))]


def check_cover(whole: Piece, pieces: Sequence[Piece]) -> None:
    """Raise ValueError unless the pieces, none of which is empty, have each element of the tensor once."""
    name = whole.name[:200]
    for piece in pieces:
        axes = zip(piece.offsets, piece.sizes, whole.shape, strict=True)
        if any(offset + size > limit for offset, size, limit in axes):
            raise ValueError(f"a shard of {name!r} reaches beyond its tensor")
    covered_bytes = sum(piece.nbytes for piece in pieces)
    if covered_bytes != whole.nbytes:
        raise ValueError(f"the shards of {name!r} have {covered_bytes} bytes, not {whole.nbytes}")
    if len(pieces) < 2:
        return

    ordered = sorted(pieces, key=lambda piece: piece.offsets)
    starts = np.array([piece.offsets for piece in ordered], np.int64)
    ends = starts + np.array([piece.sizes for piece in ordered], np.int64)
    # Only the pieces that begin within a piece's rows can overlap that piece.
    for index, stop in enumerate(starts[:, 0].searchsorted(ends[:, 0]).tolist()):
        if stop <= index + 1:
            continue
        later = slice(index + 1, stop)
        overlaps_by_axis = (starts[later] < ends[index]) & (ends[later] > starts[index])
        if overlaps_by_axis.all(axis=1).any():
            raise ValueError(f"two shards of {name!r} overlap")
