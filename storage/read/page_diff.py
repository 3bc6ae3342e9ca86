"""Comparing the pages of two snapshots of one repository by their chunks. Pure; no page is read.

Two pages are known to be equal when they are at the same offset in the same chunk. So when one page of a
chunk has changed, all its pages count as changed: a change to one 4 KiB page is counted as 128 KiB on
average. Pages reported as equal are equal, and the changed size is an upper bound.
"""

from __future__ import annotations

from dataclasses import dataclass, fields

import numpy as np
from numpy.typing import NDArray

from cw_snapshot.storage.format.chunk_ids import Ids, unique_ids
from cw_snapshot.storage.format.manifest import ZERO, Extents
from cw_snapshot.storage.pages import PAGE_SIZE, Run

Numbers = NDArray[np.int64]

_ZEROS = -1
"""The value in place of a chunk's number for pages that are all zero, and so have no chunk."""


@dataclass(frozen=True)
class PageSpans:
    """Ranges of pages and the chunk that holds each, as parallel arrays, ascending and without overlap."""

    start: Numbers
    end: Numbers
    """The exclusive end address of each range, counted in pages: in bytes, the highest address would overflow
    int64.
    """
    chunk: Numbers
    """For each range, a number that identifies its chunk. Equal chunks have equal numbers in both compared
    snapshots (`number_chunks`).
    """
    base: Numbers
    """For each range of pages, the address (counted in pages) at which the chunk that holds it begins. Two
    snapshots have the same page at an address only if both the chunk and this value agree. It is 0 for
    all-zero pages, which are equal anywhere.
    """

    @property
    def nbytes(self) -> int:
        return int((self.end - self.start).sum()) * PAGE_SIZE


@dataclass(frozen=True)
class PageDiff:
    """How the pages at the same addresses differ between two snapshots, in bytes."""

    equal_bytes: int = 0
    changed_bytes: int = 0
    """The size of the pages at addresses that both snapshots have, but in different chunks."""
    new_bytes: int = 0
    gone_bytes: int = 0

    def plus(self, other: PageDiff) -> PageDiff:
        return PageDiff(*(getattr(self, field.name) + getattr(other, field.name) for field in fields(self)))


@dataclass(frozen=True)
class ChunkDiff:
    """How many bytes of chunks two snapshots share, at any address. Each chunk counts once, uncompressed."""

    common_bytes: int
    first_bytes: int
    """The uncompressed size of the chunks that only the first of the two snapshots has."""
    second_bytes: int


def number_chunks(ids: list[Ids]) -> list[Numbers]:
    """Replace the chunk ids of several manifests by small integers, so that equal chunks get equal integers
    across all of them. Takes one array of ids for each manifest, and returns one array of integers for each.
    """
    if not ids:
        return []
    _, numbers = unique_ids(np.concatenate(ids))
    ends = np.cumsum([len(manifest_ids) for manifest_ids in ids])
    return np.split(numbers, ends[:-1])


def spans(extents: Extents, numbers: Numbers) -> PageSpans:
    """Convert a manifest's runs of pages for one file or process to `PageSpans`, which can be compared
    between snapshots. `numbers` is the result of `number_chunks` for that manifest.
    """
    start = (extents["start"] // PAGE_SIZE).astype(np.int64)
    is_zero = extents["chunk"] == ZERO
    chunk = np.full(len(extents), _ZEROS, np.int64)
    chunk[~is_zero] = numbers[extents["chunk"][~is_zero]]
    end = start + extents["pages"].astype(np.int64)
    return PageSpans(start, end, chunk, np.where(is_zero, 0, start))


def relocate(file_spans: PageSpans, places: list[Run]) -> PageSpans:
    """Translate ranges of pages from offsets in a stored file to the memory addresses that they were dumped
    from. The file holds the pages of the memory ranges `places`, each (address, bytes), back to back from
    offset 0.
    """
    address, size = _in_pages(places)
    offset = np.cumsum(size) - size
    span_index, place_index, start, end = _overlaps(file_spans.start, file_spans.end, offset, offset + size)
    shift = (address - offset)[place_index]
    chunk = file_spans.chunk[span_index]
    base = np.where(chunk == _ZEROS, 0, file_spans.base[span_index] + shift)
    return PageSpans(start + shift, end + shift, chunk, base)


def restrict(page_spans: PageSpans, runs: list[Run]) -> PageSpans:
    """Clip `page_spans` to the address ranges `runs`, which are (address, bytes) and ascending."""
    begin, size = _in_pages(runs)
    span_index, _, start, end = _overlaps(page_spans.start, page_spans.end, begin, begin + size)
    return PageSpans(start, end, page_spans.chunk[span_index], page_spans.base[span_index])


def merge_spans(parts: list[PageSpans]) -> PageSpans:
    """Merge several lists of page ranges, which do not overlap, into one list sorted by address."""
    columns = {}
    for field in fields(PageSpans):
        arrays = [getattr(part, field.name) for part in parts]
        columns[field.name] = np.concatenate([np.zeros(0, np.int64), *arrays])  # there may be no parts
    order = np.argsort(columns["start"])
    return PageSpans(**{name: column[order] for name, column in columns.items()})


def compare_pages(first: PageSpans, second: PageSpans) -> PageDiff:
    """Compare the page ranges of two snapshots address by address, and count the bytes that are equal,
    changed, new and gone.
    """
    in_first, in_second, start, end = _overlaps(first.start, first.end, second.start, second.end)
    is_equal = (first.chunk[in_first] == second.chunk[in_second]) & (
        first.base[in_first] == second.base[in_second]
    )
    common_bytes = int((end - start).sum()) * PAGE_SIZE
    equal_bytes = int((end - start)[is_equal].sum()) * PAGE_SIZE
    return PageDiff(
        equal_bytes=equal_bytes,
        changed_bytes=common_bytes - equal_bytes,
        new_bytes=second.nbytes - common_bytes,
        gone_bytes=first.nbytes - common_bytes,
    )


def compare_chunks(first: list[PageSpans], second: list[PageSpans]) -> ChunkDiff:
    """Count the bytes of chunks that two snapshots share and that only one has, given the page ranges of all
    their files and processes as :func:`spans` returns them.
    """
    before = _chunk_sizes(first)
    after = _chunk_sizes(second)
    common = sum(before[number] for number in before.keys() & after.keys())
    return ChunkDiff(common, sum(before.values()) - common, sum(after.values()) - common)


def _chunk_sizes(parts: list[PageSpans]) -> dict[int, int]:
    """Return the size in bytes of each chunk that the page ranges in `parts` use, by chunk number."""
    size_by_chunk: dict[int, int] = {}
    for part in parts:
        has_chunk = part.chunk != _ZEROS
        sizes = (part.end - part.start)[has_chunk] * PAGE_SIZE
        size_by_chunk.update(zip(part.chunk[has_chunk].tolist(), sizes.tolist(), strict=True))
    return size_by_chunk


def _in_pages(runs: list[Run]) -> tuple[Numbers, Numbers]:
    """Return the start addresses and the sizes of `runs`, both in pages."""
    starts = [start // PAGE_SIZE for start, _ in runs]
    sizes = [nbytes // PAGE_SIZE for _, nbytes in runs]
    return np.array(starts, np.int64), np.array(sizes, np.int64)


def _overlaps(
    a_start: Numbers, a_end: Numbers, b_start: Numbers, b_end: Numbers
) -> tuple[Numbers, Numbers, Numbers, Numbers]:
    """Intersect two ascending sets of intervals. Return for each overlap its index in `a`, its index in `b`,
    its start and its end.
    """
    # Cut the axis at every edge. For each piece, find the last interval of each set that starts at or before
    # it.
    edges = np.unique(np.concatenate([a_start, a_end, b_start, b_end]))
    start = edges[:-1]
    end = edges[1:]
    a_index = np.searchsorted(a_start, start, side="right") - 1
    b_index = np.searchsorted(b_start, start, side="right") - 1
    inside = (a_index >= 0) & (b_index >= 0)
    a_index = a_index[inside]
    b_index = b_index[inside]
    start = start[inside]
    end = end[inside]
    # A piece is an overlap if neither of these intervals has ended before it.
    inside = (a_end[a_index] > start) & (b_end[b_index] > start)
    return a_index[inside], b_index[inside], start[inside], end[inside]
