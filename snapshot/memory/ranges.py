"""Sets of memory addresses, with operations whose cost grows with the number of contiguous ranges and not of
pages.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Iterator, Sequence
from itertools import chain

import numpy as np
import numpy.typing as npt

Addresses = npt.NDArray[np.int64]
Mask = npt.NDArray[np.bool_]

_NO_EDGES: Addresses = np.empty(0, np.int64)


class Ranges:
    """An immutable set of addresses. Iterating yields (start, end), ascending.

    :param edges: start, end, start, end, …, strictly ascending.
    """

    def __init__(self, edges: Addresses = _NO_EDGES) -> None:
        self._edges = edges
        self.starts = edges[::2]
        self.ends = edges[1::2]

    @classmethod
    def between(cls, starts: Addresses, ends: Addresses) -> Ranges:
        """Return the union of ranges that may be unordered, empty or overlapping."""
        non_empty = starts < ends
        # Starts and ends can be sorted separately: the union has a gap exactly where a start lies beyond the
        # end before it. Only the edges of those gaps are kept, and the two outermost.
        starts = np.sort(starts[non_empty], kind="stable")
        ends = np.sort(ends[non_empty], kind="stable")
        edges = np.stack([starts, ends], axis=1).ravel()
        keep = np.ones(len(edges), bool)
        keep[1:-1] = np.repeat(starts[1:] > ends[:-1], 2)
        return cls(edges[keep])

    @classmethod
    def of(cls, runs: Sequence[tuple[int, int]]) -> Ranges:
        """Return the set of addresses that these (start address, size in bytes) ranges cover."""
        # Flattened, because np.array would first inspect each pair for its shape.
        starts, sizes = np.fromiter(chain.from_iterable(runs), np.int64).reshape(-1, 2).T
        return cls.between(starts, starts + sizes)

    @classmethod
    def union(cls, sets: Sequence[Ranges]) -> Ranges:
        edges = np.concatenate([_NO_EDGES, *(ranges._edges for ranges in sets)])
        return cls.between(edges[::2], edges[1::2])

    def __bool__(self) -> bool:
        return bool(len(self._edges))

    def __iter__(self) -> Iterator[tuple[int, int]]:
        return zip(self.starts.tolist(), self.ends.tolist(), strict=True)

    def runs(self) -> list[tuple[int, int]]:
        """Return (start address, size in bytes) of each range, ascending."""
        return [(start, end - start) for start, end in self]

    def __or__(self, other: Ranges) -> Ranges:
        if self and other:
            return Ranges.union([self, other])
        return self or other

    def __and__(self, other: Ranges) -> Ranges:
        return self._combined(other, np.logical_and) if self.overlaps(other) else Ranges()

    def __sub__(self, other: Ranges) -> Ranges:
        # For booleans, `a > b` means `a and not b`.
        return self._combined(other, np.greater) if self.overlaps(other) else self

    def _combined(self, other: Ranges, rule: Callable[[Mask, Mask], Mask]) -> Ranges:
        """Return the addresses for which `rule(is in self, is in other)` holds."""
        edges = np.sort(np.concatenate([self._edges, other._edges]), kind="stable")
        inside = rule(self._has(edges), other._has(edges))
        # The result has an edge wherever the rule's answer changes.
        return Ranges(edges[np.diff(inside, prepend=False)])

    def _has(self, addresses: Addresses) -> Mask:
        # An address is in the set if an odd number of edges lie at or below it.
        return (self._edges.searchsorted(addresses, "right") & 1).astype(bool)

    def overlaps(self, other: Ranges) -> bool:
        """Return whether the sets share an address. It is cheap if either set is small."""
        few, many = sorted((self, other), key=lambda ranges: len(ranges._edges))
        if not few:
            return False
        edges_before = many._edges.searchsorted(few.starts, "right")
        starts_inside = edges_before & 1
        crosses_edge = many._edges.searchsorted(few.ends) > edges_before
        return bool((starts_inside | crosses_edge).any())

    @property
    def bytes(self) -> int:
        return int((self.ends - self.starts).sum())

    def bytes_in(self, starts: Addresses, ends: Addresses) -> Addresses:
        """Return how many bytes of this set lie in each of the given ranges."""
        return self._bytes_below(ends) - self._bytes_below(starts)

    def _bytes_below(self, addresses: Addresses) -> Addresses:
        """Return how many bytes of this set lie below each address."""
        # Sum up the ranges that start below the address. The last of them may reach beyond it.
        range_counts = self.starts.searchsorted(addresses)
        total = np.concatenate([[0], np.cumsum(self.ends - self.starts)])[range_counts]
        last_ends = np.concatenate([[0], self.ends])[range_counts]
        below: Addresses = total - np.maximum(last_ends - addresses, 0)
        return below

    def widened(self, block: int) -> Ranges:
        """Return this set of addresses with each range's start rounded down, and its end rounded up, to a
        multiple of `block` bytes, a power of two.
        """
        return Ranges.between(self.starts & -block, (self.ends + block - 1) & -block)

    def split_at(self, block: int) -> Iterator[tuple[int, int]]:
        """Yield (start, end) of each range, split at every multiple of `block`."""
        for start, end in self:
            while start < end:
                stop = min(end, start - start % block + block)
                yield start, stop
                start = stop


class RangeAccumulator:
    """Collects address ranges, and merges them into one set only when it is read, which makes frequent
    additions cheap.
    """

    def __init__(self, first: Ranges | None = None) -> None:
        self._parts = [first or Ranges()]
        self._edges = array("q")

    def add(self, more: Ranges) -> None:
        if more:
            self._parts.append(more)

    def add_range(self, start: int, end: int) -> None:
        """Add one range, at a small part of the cost of making a `Ranges` of it."""
        self._edges.extend((start, end))

    def all(self) -> Ranges:
        if self._edges:
            edges = np.array(self._edges, np.int64)
            self._edges = array("q")
            self.add(Ranges.between(edges[::2], edges[1::2]))
        if len(self._parts) > 1:
            self._parts = [Ranges.union(self._parts)]
        return self._parts[0]
