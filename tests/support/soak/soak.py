"""The cluster of a soak: a lab with etcd, two runners and the job, with the timeline of its faults."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJobStore
from cw_snapshot.lab import namespaces
from cw_snapshot.lab.labs import Lab
from tests.support.engine import Engine
from tests.support.lab.cluster import Cluster
from tests.support.lab.runners import Runners
from tests.support.soak import ranks
from tests.support.soak.heartbeats import Heartbeats

NODES = ("n1", "n2", "n3", "n4", "n5", "n6")
RANKS = 3
KEEP_SNAPSHOTS = 3
KEEP_OPERATIONS = 10
PATIENCE = 420
"""Seconds for whatever must happen. A policy waits 210 s in all between four tries of a recovery."""
_LEASE = "12s"
_RULES = (
    "schedule: {every: 20s}",
    f"retention: {{keep_last: {KEEP_SNAPSHOTS}}}",
    "on_node_loss: recover",
    f"recover: {{lease: {_LEASE}, tries: 5, reset_after: 5s}}",
    # The alert about a failed migration stays for a `window`.
    "migrate: {on: [drain], every: 3s, window: 10s, cool_down: 5s, per_hour: 100}",
)


class Soak(Cluster):
    def __init__(self, engine: Engine, lab: Lab) -> None:
        super().__init__(engine, lab, ())
        self.runners = Runners(engine, *_RULES)
        self.records = ClusterJobStore.of(Settings(engine.folder / "observer", cluster=lab.cluster_file))
        self.heartbeats = Heartbeats(engine.folder, RANKS, self.node_of)
        self.timeline: list[str] = []
        self._begun = time.monotonic()
        self._due: list[tuple[float, str, Callable[[], object]]] = []

    def begin(self) -> None:
        for name in ("a", "b"):
            self.runners.start(name)
        options = ("--nodes", ",".join(NODES[:RANKS]), "--lease", _LEASE)
        self.engine.job("train", [sys.executable, "-IS", ranks.__file__, self.engine.folder], *options)

    def close(self) -> None:
        self.runners.close()
        self.heartbeats.close()

    @property
    def seconds(self) -> float:
        return time.monotonic() - self._begun

    def note(self, text: str) -> None:
        self.timeline.append(f"{time.strftime('%H:%M:%S', time.gmtime())} {self.seconds:6.1f} s  {text}")
        print(self.timeline[-1], flush=True)

    def node_of(self, pid: int) -> str:
        with suppress(OSError):
            for node in self.lab.plan.members:
                if Path(f"/proc/{pid}/ns/net").samefile(namespaces.FOLDER / node.namespace):
                    return node.name
        return ""

    @property
    def placement(self) -> list[str]:
        """The node on which each rank has last run."""
        return [copy.node for copy in self.heartbeats.newest()]

    @property
    def witness_margin(self) -> int:
        """How many witnesses may be away. A lease that began while many nodes were away has only three."""
        return (len(self.records.find("train").witnesses) - 1) // 2

    def later(self, seconds: float, what: str, action: Callable[[], object]) -> None:
        """Have an action done during a later wait."""
        self._due.append((self.seconds + seconds, what, action))

    def pending(self) -> list[str]:
        return [what for _, what, _ in self._due]

    def poll(self, condition: Callable[[], object], seconds: float, pause: float) -> bool:
        """Wait for a condition, and return whether it came. Meanwhile do what is due, and check what must
        always hold.
        """
        deadline = self.seconds + seconds
        while True:
            for entry in [entry for entry in self._due if entry[0] <= self.seconds]:
                self._due.remove(entry)
                self.note(entry[1])
                entry[2]()
            assert not self.heartbeats.violations, self.heartbeats.violations[0]
            self._restart_refused_runners()
            if condition():
                return True
            if self.seconds > deadline:
                return False
            time.sleep(pause)

    def _restart_refused_runners(self) -> None:
        """A runner refuses to start without its repository, and systemd tries again. No other may end."""
        ended = [name for name, runner in self.runners.processes.items() if runner.poll() is not None]
        for name in ended:
            log = self.runners.log(name)
            was_refused = log.startswith("cw-snapshot: There is no repository")
            assert was_refused, f"runner {name} has ended by itself: {log[-500:]}"
            self.runners.start(name)

    def expect_none(self, problems: Callable[[], Sequence[str]], pause: float = 1) -> None:
        """Wait until a check finds no problem. Takes go on meanwhile, so a single look proves nothing."""
        last: list[str] = []

        def solved() -> bool:
            last[:] = problems()
            return not last

        assert self.poll(solved, PATIENCE, pause), "\n".join([f"still after {PATIENCE} s:", *last])
