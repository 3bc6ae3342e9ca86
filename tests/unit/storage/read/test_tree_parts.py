"""The parts of a tree together deliver every page once, and read every chunk once."""

from __future__ import annotations

import pytest

from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.read.reader import TreeReader
from cw_snapshot.storage.read.tree_parts import divide
from tests.support.storage.doubles import PageRecorder, pages_of, random_pages, store


@pytest.mark.parametrize("count", [1, 3, 1000])
def test_parts_cover_the_named_streams(repository: Repository, count: int) -> None:
    common = random_pages(1500)
    streams = {
        "a": [(0, common), (1 << 30, random_pages(900, 1))],
        "b": [(1 << 20, random_pages(700, 2)), (1 << 31, common)],
        "other": [(0, random_pages(300, 3))],
    }
    ref = store(repository, streams)
    parts = divide(TreeReader(repository, ref), ref, ["a", "b"], count)
    assert min(count, 4) <= len(parts) <= count
    packs = [pack.digest for part in parts for pack in part.packs]
    assert len(packs) == len(set(packs))
    found = {"a": [], "b": []}
    for part in parts:
        sinks = {name: PageRecorder() for name in found}
        part.reader(repository).restore_pages(sinks, threads=1)
        for name, sink in sinks.items():
            found[name] += sink.pages.items()
    assert {name: sorted(pages) for name, pages in found.items()} == {
        name: sorted(pages_of(streams[name]).items()) for name in found
    }


def test_zeros_need_no_part(repository: Repository) -> None:
    ref = store(repository, {"a": [(0, bytes(1 << 20))]})
    assert divide(TreeReader(repository, ref), ref, ["a"], 2) == []
