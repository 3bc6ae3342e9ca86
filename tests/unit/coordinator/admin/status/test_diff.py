"""Which trees and processes of two snapshots belong together, and what is told of them."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from cw_snapshot.coordinator.admin.status.diff import ListDiff, compare_snapshots, pair_up
from cw_snapshot.coordinator.admin.status.view import FileView, ProcessView, TreeView
from cw_snapshot.coordinator.host.redaction import Redactor
from cw_snapshot.snapshot.memory.image_layout import DumpedMapping
from cw_snapshot.storage.read.page_diff import PageDiff, PageSpans

HEAP = DumpedMapping(0x1000, 0x9000, "rw-p", "")


def pages(start: int, end: int, chunk: int = 1) -> PageSpans:
    first, last = start // 4096, end // 4096
    return PageSpans(*(np.array([value], np.int64) for value in (first, last, chunk, first)))


RANK = ProcessView(7, ("train", "--token", "abc"), ("A=1", "KEY=old"), (HEAP,), pages(0, 8192))
TREE = TreeView("n1", (RANK,), (FileView("/log", 3),), (RANK.pages,))


def test_nothing_has_changed() -> None:
    found = compare_snapshots([TREE], [TREE], None)
    (tree,) = found.trees
    (process,) = tree.processes
    assert (tree.node, process.pid) == (("n1", "n1"), (7, 7))
    assert (tree.files, process.mappings, process.environment) == (ListDiff((), ()),) * 3
    assert found.pages == process.pages == PageDiff(equal_bytes=8192)


def test_what_came_and_went() -> None:
    grown = replace(HEAP, end=0xA000)
    again = replace(RANK, mappings=(grown,), environment=("KEY=new", "B=2"), pages=pages(4096, 12288, 2))
    worker = replace(RANK, pid=8, command=("worker",), pages=pages(0, 4096))
    later = TreeView("n1", (worker, again), (FileView("/log", 5),), (again.pages, worker.pages))
    found = compare_snapshots([TREE], [later], Redactor())
    rank, other = found.trees[0].processes
    assert (rank.pid, other.pid) == ((7, 7), (None, 8))
    assert rank.command == ("train", "--token", "<redacted>")
    assert rank.mappings == ListDiff((HEAP,), (grown,))
    assert rank.environment == ListDiff(("A=1", "KEY=<redacted>"), ("KEY=<redacted>", "B=2")), (
        "it has changed"
    )
    assert found.trees[0].files == ListDiff((FileView("/log", 3),), (FileView("/log", 5),))
    assert found.pages == PageDiff(changed_bytes=4096, new_bytes=4096 + 4096, gone_bytes=4096)


def test_a_job_that_moved_is_compared_with_itself() -> None:
    found = compare_snapshots([TREE], [replace(TREE, node="n3")], None)
    assert [tree.node for tree in found.trees] == [("n1", "n3")]
    assert found.pages == PageDiff(equal_bytes=8192)


def test_pairs() -> None:
    """By the first key where that fits, else by the second, each at most once."""
    found = pair_up(["a1", "b1", "b2"], ["b2", "b3", "c1", "a1"], [str, lambda text: text[0]])
    assert found == [("a1", "a1"), ("b1", "b3"), ("b2", "b2"), (None, "c1")]
    assert pair_up(["a1", "a2"], ["a3"], [str, lambda text: text[0]]) == [("a1", "a3"), ("a2", None)]
