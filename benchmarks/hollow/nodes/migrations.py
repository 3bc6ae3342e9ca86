"""Stand-ins for the trees of a migration, and for the link between a source and its destination."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass
from types import SimpleNamespace
from typing import Any

from benchmarks.hollow.nodes.patching import nothing
from benchmarks.hollow.nodes.takes import HollowTake, TreeBuilder
from benchmarks.hollow.nodes.trees import HollowTree, TreeState, find, processes
from benchmarks.hollow.scenario import FOLDER
from cw_snapshot.coordinator.records.directory import read_json, write_json
from cw_snapshot.snapshot.preflight.prediction.predict import TreeSize

_IN_TRANSIT = FOLDER / "migrating-tree.json"
"""Carries the tree to its destination, which may be in another process. A step migrates one tree."""


@dataclass(frozen=True)
class HollowPausedTree:
    top: int
    unlock = commit_files = nothing

    @classmethod
    def from_json(cls, document: Mapping[str, int]) -> HollowPausedTree:
        return cls(**document)

    def to_json(self) -> dict[str, int]:
        return asdict(self)

    def intact(self) -> bool:
        return self.top in processes

    def resume(self) -> None:
        find(self.top).run()

    def discard(self, **_: object) -> None:
        find(self.top).end()


class HollowPeer(HollowTake):
    check = dismiss_guard = nothing

    def paused_tree(self) -> HollowPausedTree:
        return HollowPausedTree(self.tree.pid)


class HollowSource(HollowPeer):
    pre_copy = nothing

    def __init__(self, tree: HollowTree, **_: object) -> None:
        super().__init__(tree)
        self.gpus = self
        self.connections = self.drain
        self.drain = nothing
        self.stats = {"ahead_bytes": 0, "changed_bytes": 0, "ahead_pause_seconds": 0.0}

    def requirements(self, **_: object) -> dict[str, Any]:
        return {"bytes": self.tree.size().private_bytes, "sockets": self.tree.state.sockets()}

    def whole_bytes(self, size: TreeSize) -> int:
        return size.private_bytes

    def skeleton(self) -> list[dict[str, str]]:
        write_json(_IN_TRANSIT, asdict(self.tree.state), durable=False)
        return self.tree.state.sockets()


class HollowTarget(TreeBuilder):
    receive = fail = pre_copy = open = dismiss_guard = undo_container_files = nothing

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self.gpus = SimpleNamespace(prepare=nothing, release=nothing, restore_seconds=0.0)
        self.stats = {"adopted_bytes": 0, "poured_bytes": 0}

    def rebuild(self, _: object) -> None:
        self._build(TreeState(**read_json(_IN_TRANSIT)))

    def paused_tree(self) -> HollowPausedTree:
        return HollowPausedTree(self.launched.init)


class HollowRoutes:
    notes = ()
    prepare = fence = complete = cancel = nothing

    def __init__(self, _job: str, _tree: int, top: int) -> None:
        self._top = top

    def read_former(self) -> Mapping[str, str]:
        return {
            old: new for old, new in find(self._top).former.items() if " " not in old
        }  # without single ports

    def switch(self, changes: Mapping[str, Any]) -> None:
        tree = find(self._top)
        tree.state = tree.state.after(changes["moves"])
        tree.former = changes["former"]


def page_link(*_: object) -> SimpleNamespace:
    """Stands in for both ends of the page stream."""
    methods = dict.fromkeys(("accept", "connect", "fail"), nothing)
    return SimpleNamespace(
        port=40000, ports={"": 40000}, notes=[], wire_bytes=0, probe=lambda: 50e9, **methods
    )
