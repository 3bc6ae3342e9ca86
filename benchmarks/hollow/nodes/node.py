"""One of the nodes that share a process. Each thread belongs to the node that has started it."""

from __future__ import annotations

import random
import threading
import time
from collections import Counter
from dataclasses import dataclass, field

from benchmarks.hollow import meters
from benchmarks.hollow.meters import Reading
from benchmarks.hollow.nodes.traffic import TrafficCounter
from benchmarks.hollow.scenario import NICS, Scenario, node_address, node_name
from cw_snapshot.coordinator.config.settings import Settings

_IDLE_THREADS = ("migrations", "redirects", "cache-sweep")
"""The agent's threads that only clean up on its own node. They are not started, to save pids."""


@dataclass(eq=False)
class HollowNode:
    number: int
    scenario: Scenario
    settings: Settings
    traffic: TrafficCounter = field(default_factory=TrafficCounter)
    step: int = 0
    """The number of the scenario's step that is under way."""
    faults: Counter[str] = field(default_factory=Counter)
    """Those that have struck in this step."""
    is_coming_up: bool = False
    """The node is in the phase UP, as all the job's nodes are or will be."""

    @property
    def name(self) -> str:
        return node_name(self.number)

    @property
    def interfaces(self) -> dict[str, list[str]]:
        return {f"eth{nic}": [node_address(self.number, nic)] for nic in range(NICS)}

    def chance(self, event: str) -> random.Random:
        """Return a generator that depends on the seed, and not on the order in which threads run."""
        return random.Random(f"{self.scenario.seed} {self.number} {self.step} {event}")  # noqa: S311


def act_as(node: HollowNode) -> None:
    threading.current_thread().node = node


def this_node() -> HollowNode:
    return threading.current_thread().node


def let_threads_inherit_nodes() -> None:
    start = threading.Thread.start

    def start_on_node(thread: threading.Thread) -> None:
        thread.node = getattr(threading.current_thread(), "node", None)
        if thread.name not in _IDLE_THREADS:
            start(thread)

    threading.Thread.start = start_on_node


Mark = tuple[float, dict[str, Reading]]
"""A monotonic time, and the meters' readings then."""
PAUSED = "paused"
RESUMED = "resumed"


class Timeline:
    """Reads the meters when the first node of a process begins a phase or pauses, and when the last resumes.

    So the pause is the one that the job sees, whoever sends the commands.
    """

    def __init__(self) -> None:
        self.marks: dict[str, Mark] = {}
        self._paused: set[object] = set()
        self._lock = threading.Lock()

    def _mark(self, event: str) -> None:
        readings = meters.read_all()
        self.marks[event] = (time.monotonic(), readings)

    def note_first(self, event: str) -> None:
        with self._lock:
            if event not in self.marks:
                self._mark(event)

    def note_pause(self, tree: object) -> None:
        self._paused.add(tree)
        self.note_first(PAUSED)

    def note_resume(self, tree: object) -> None:
        with self._lock:
            if self._paused == {tree}:
                self._mark(RESUMED)
            self._paused.discard(tree)


timeline = Timeline()
