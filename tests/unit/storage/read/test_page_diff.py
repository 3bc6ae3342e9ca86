"""Comparing pages by their chunks: what is called equal is equal, and every page is counted once."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.pages import PAGE_SIZE
from cw_snapshot.storage.read.page_diff import (
    PageDiff,
    PageSpans,
    compare_chunks,
    compare_pages,
    merge_spans,
    number_chunks,
    relocate,
    restrict,
    spans,
)
from cw_snapshot.storage.read.reader import TreeReader
from tests.support.storage.doubles import SMALL_CHUNKS, MemoryBackend, Pieces, pages_of, random_pages, store
from tests.support.storage.strategies import pieces

PAGES = random_pages(60, 1)


def stored(*streams: Pieces) -> list[PageSpans]:
    """The spans of streams that are stored as a tree each, in one repository."""
    repository = Repository.init(MemoryBackend(), chunker=SMALL_CHUNKS)
    readers = [TreeReader(repository, store(repository, {"mem": stream})) for stream in streams]
    numbers = number_chunks([reader.chunks for reader in readers])
    return [spans(r.streams["mem"].extents, own) for r, own in zip(readers, numbers, strict=True)]


@given(pieces(), st.data())
def test_pages_are_counted_as_they_are(first: Pieces, data: st.DataObject) -> None:
    second = data.draw(st.one_of(pieces(), st.just(first), st.just(first[1:])))
    found = compare_pages(*stored(first, second))
    before, after = pages_of(first), pages_of(second)
    equal = sum(after.get(at) == page for at, page in before.items())
    assert found.equal_bytes <= equal * PAGE_SIZE
    assert found.equal_bytes + found.changed_bytes == len(before.keys() & after.keys()) * PAGE_SIZE
    assert found.gone_bytes == len(before.keys() - after.keys()) * PAGE_SIZE
    assert found.new_bytes == len(after.keys() - before.keys()) * PAGE_SIZE
    if first == second:
        assert found == PageDiff(equal_bytes=len(before) * PAGE_SIZE)


@pytest.mark.parametrize("end", [(1 << 63) + PAGE_SIZE, 1 << 64])
def test_addresses_up_to_the_last_one(end: int) -> None:
    first, second = stored([(end - len(PAGES), PAGES)], [(end - 2 * len(PAGES), 2 * PAGES)])
    assert compare_pages(first, first) == PageDiff(equal_bytes=len(PAGES))
    assert compare_pages(first, second).new_bytes == len(PAGES)


def test_one_changed_page_costs_its_chunk() -> None:
    changed = PAGES[: 30 * PAGE_SIZE] + bytes([1]) * PAGE_SIZE + PAGES[31 * PAGE_SIZE :]
    first, second = stored([(0, PAGES)], [(0, changed)])
    found = compare_pages(first, second)
    assert PAGE_SIZE <= found.changed_bytes <= 2 * SMALL_CHUNKS.maximum
    assert found.equal_bytes == len(PAGES) - found.changed_bytes
    chunks = compare_chunks([first], [second])
    assert chunks.common_bytes == found.equal_bytes
    assert chunks.second_bytes == len(PAGES) - found.equal_bytes


def test_pages_of_a_file_are_compared_where_they_are_in_memory() -> None:
    """The same pages, once in one piece of memory and once in a file whose parts are apart there."""
    file, direct = stored([(0, PAGES)], [(1 << 30, PAGES)])
    split = 25 * PAGE_SIZE
    places = [(1 << 30, split), ((1 << 30) + split, len(PAGES) - split)]
    assert compare_pages(relocate(file, places), direct) == PageDiff(equal_bytes=len(PAGES))
    apart = relocate(file, [(1 << 30, split), (1 << 31, len(PAGES) - split)])
    assert compare_pages(apart, direct) == PageDiff(split, 0, len(PAGES) - split, len(PAGES) - split)
    part = restrict(apart, [((1 << 30) + PAGE_SIZE, PAGE_SIZE), (1 << 31, 3 * PAGE_SIZE)])
    assert part.nbytes == 4 * PAGE_SIZE
    assert compare_pages(part, direct).equal_bytes == PAGE_SIZE
    assert merge_spans([]).nbytes == 0
