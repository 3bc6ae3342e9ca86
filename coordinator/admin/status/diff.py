"""Computes what changed between two snapshots: nodes, processes, mappings, files, environment,
pages. Pure.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import asdict, dataclass
from typing import Any, Generic, TypeVar

from cw_snapshot.coordinator.admin.status.view import FileView, ProcessView, TreeView
from cw_snapshot.coordinator.host.redaction import Redactor
from cw_snapshot.snapshot.memory.image_layout import DumpedMapping
from cw_snapshot.storage.read.page_diff import (
    ChunkDiff,
    PageDiff,
    PageSpans,
    compare_chunks,
    compare_pages,
    merge_spans,
)

T = TypeVar("T")
H = TypeVar("H", bound=Hashable)
Pair = tuple[T | None, T | None]


@dataclass(frozen=True, slots=True)
class ListDiff(Generic[T]):
    """The items that are only in the first list (`went`) or only in the second (`came`). A changed item is in
    both.
    """

    went: tuple[T, ...]
    came: tuple[T, ...]


@dataclass(frozen=True, slots=True)
class ProcessDiff:
    """The differences of one process between two snapshots. It may be missing from one of them."""

    pid: Pair[int]
    command: tuple[str, ...]
    pages: PageDiff
    mappings: ListDiff[DumpedMapping]
    environment: ListDiff[str]


@dataclass(frozen=True, slots=True)
class TreeDiff:
    """The differences of one tree between two snapshots. It may be missing from one of them."""

    node: Pair[str]
    processes: tuple[ProcessDiff, ...]
    files: ListDiff[FileView]


@dataclass(frozen=True, slots=True)
class SnapshotDiff:
    """The differences between two snapshots."""

    trees: tuple[TreeDiff, ...]
    pages: PageDiff
    """The result of comparing the two snapshots' memory pages, as counts summed over all processes. A page
    that several processes share counts once for each.
    """
    chunks: ChunkDiff

    def to_json(self) -> dict[str, Any]:
        return asdict(self)


def diff_lists(first: Sequence[H], second: Sequence[H]) -> ListDiff[H]:
    """Return the items that two lists do not share, in their original order."""
    before = set(first)
    after = set(second)
    return ListDiff(
        went=tuple(entry for entry in first if entry not in after),
        came=tuple(entry for entry in second if entry not in before),
    )


def pair_up(
    first: Sequence[T], second: Sequence[T], keys: Sequence[Callable[[T], Hashable]]
) -> list[Pair[T]]:
    """Match the items of two lists into pairs: those that are equal under the first key function, in order,
    then the rest under the second, and so on. Leftovers stay unpaired.
    """
    partners: dict[int, T] = {}  # by the index in `first`
    unpaired = dict(enumerate(second))
    for key in keys:
        unpaired_by_key: dict[Hashable, list[int]] = {}
        for second_index, entry in unpaired.items():
            unpaired_by_key.setdefault(key(entry), []).append(second_index)
        for first_index, entry in enumerate(first):
            if first_index in partners:
                continue
            candidates = unpaired_by_key.get(key(entry))
            if candidates:
                partners[first_index] = unpaired.pop(candidates.pop(0))

    pairs: list[Pair[T]] = [(entry, partners.get(index)) for index, entry in enumerate(first)]
    return pairs + [(None, entry) for entry in unpaired.values()]


def compare_snapshots(
    first: Sequence[TreeView], second: Sequence[TreeView], redactor: Redactor | None
) -> SnapshotDiff:
    """Compare two snapshots.

    Trees are matched by node name, then in order, since a job may migrate. Processes are matched by pid
    and command, which a restore preserves, then by command alone.

    :param redactor: hides what looks secret in environments and command lines; None shows all.
    """
    trees = tuple(
        _compare_trees(before, after, redactor)
        for before, after in pair_up(first, second, [lambda tree: tree.node, lambda _: ""])
    )
    total = PageDiff()
    for tree in trees:
        for process in tree.processes:
            total = total.plus(process.pages)
    return SnapshotDiff(trees, total, compare_chunks(_streams(first), _streams(second)))


def _streams(trees: Iterable[TreeView]) -> list[PageSpans]:
    return [stream for tree in trees for stream in tree.streams]


def _compare_trees(before: TreeView | None, after: TreeView | None, redactor: Redactor | None) -> TreeDiff:
    pairs = pair_up(
        before.processes if before else (),
        after.processes if after else (),
        [lambda process: (process.pid, process.command), lambda process: process.command],
    )
    return TreeDiff(
        node=(before.node if before else None, after.node if after else None),
        processes=tuple(_compare_processes(old, new, redactor) for old, new in pairs),
        files=diff_lists(before.files if before else (), after.files if after else ()),
    )


_NOTHING = ProcessView(0, (), (), (), merge_spans([]))


def _compare_processes(
    before: ProcessView | None, after: ProcessView | None, redactor: Redactor | None
) -> ProcessDiff:
    old = before or _NOTHING
    new = after or _NOTHING
    command = old.command or new.command
    # Compare before redacting, so that a changed secret is reported as changed.
    variables = diff_lists(old.environment, new.environment)
    if redactor is not None:
        # Let the redactor learn the secrets of unchanged variables too, which a command line may repeat.
        redactor.environment({*old.environment, *new.environment})
        redacted = [redactor.arguments(command), *map(redactor.environment, (variables.went, variables.came))]
        command, went, came = map(tuple, redactor.hide_known_secrets(redacted))
        variables = ListDiff(went, came)
    return ProcessDiff(
        pid=(before.pid if before else None, after.pid if after else None),
        command=command,
        pages=compare_pages(old.pages, new.pages),
        mappings=diff_lists(old.mappings, new.mappings),
        environment=variables,
    )
