"""Whoever dies while a container migrates: the job lives exactly once, or the error says that it is lost and
its last snapshot restores.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from cw_snapshot.lab import namespaces
from tests.containers.moves import MovingPods
from tests.engine import eventually
from tests.lab.cluster import EXCHANGE, is_spawner
from tests.lab.conftest import make_lab, undisturbed  # noqa: F401
from tests.lab.faulty import FAULTS
from tests.root.test_kill_table import stopped

pytestmark = [pytest.mark.root, pytest.mark.lab, pytest.mark.slow, pytest.mark.timeout(1800)]


class DyingPods(MovingPods):
    """Tree 1 goes back and forth between n2 and n3. A container that still waits is used again."""

    source, destination, spare = "n2", "n3", None

    def start(self) -> None:
        self.boxes = [self.rank("n1", 0), self.rank(self.source, 1)]
        for box in self.boxes:
            box.await_log("train")
        self.wait_steps(3)

    def row(self, victim: str, phase: str) -> str:
        """Kill `victim` before `phase`. Return what has become of the job: went, stayed or lost."""
        new = self.spare = self.waiting(self.destination, self.spare or self.rank(self.destination, 1))
        on_n1 = ("--state-dir", str(self.state("n1")), "--max-pause", "100s", "--json")
        words = ("migrate", "train", "--from", self.source, "--to", self.destination, *on_n1)
        command = self.engine.other_process(
            [sys.executable, str(FAULTS), "command", "hang", "before", phase, *words],
            env=self.engine.environment,
            stdout=subprocess.PIPE,
            text=True,
        )
        eventually("it hangs", lambda: command.poll() is not None or stopped([command.pid]), 120)
        assert command.poll() is None, command.stdout.read()
        for pid in self._pids(victim, command.pid):
            os.kill(pid, signal.SIGKILL)
        if victim.endswith("standby"):
            (new if victim.startswith("destination") else self.boxes[1]).wait()
        command.send_signal(signal.SIGCONT)
        said = command.communicate()[0]
        print(victim, phase, command.returncode, json.loads(said or "{}").get("code"), file=sys.stderr)
        if command.returncode == 10:
            assert victim.endswith("standby") and json.loads(said)["code"] == "moved-tree-lost", said
            for box in (*self.boxes, new)[::-1]:
                box.remove()
            self.spare = None
            self.start()
            self.boxes[0].await_log("goes on from")
            return "lost"
        self.wait_steps(3)
        settle = ("settle", "train", "--state-dir", self.state("n1"), "--json")
        went = self.engine.ok(*settle).json["nodes"] == ["n1", self.destination]
        assert command.returncode in ((0, -9) if went else (3, 4, -9)), said
        if went:
            assert self.boxes[1].wait() == (137 if victim == "source-standby" else 0), self.boxes[1].logs()
            self.boxes[1], self.source, self.destination = new, self.destination, self.source
        if went or not new.running():
            self.spare = None
        eventually("the workers have ended", lambda: not any(map(self._workers, ("n1", "n2", "n3"))), 120)
        return "went" if went else "stayed"

    def _pids(self, victim: str, command: int) -> list[int]:
        if victim.endswith("worker"):
            return self._workers(self.source if victim == "source-worker" else self.destination)
        standbys = {"source-standby": self.boxes[1].pid, "destination-standby": self.spare.pid}
        return [standbys.get(victim, command)]

    def _workers(self, node: str) -> list[int]:
        def is_worker(pid: int) -> bool:
            try:
                return b"node.worker" in Path(f"/proc/{pid}/cmdline").read_bytes() and not is_spawner(pid)
            except OSError:
                return False

        return list(filter(is_worker, namespaces.processes([self.lab.node(node).namespace])))


@pytest.fixture
def pods(engine, make_lab, podman):  # noqa: F811
    made = DyingPods(engine, make_lab(nodes=3, nics=1), podman, EXCHANGE)
    made.start()
    made.take("--state-dir", made.state("n1"), "--max-pause", "100s")
    return made


@pytest.mark.parametrize(
    "rows",
    [
        {
            "command went": "stayed",
            "destination-worker yield": "stayed",
            "source-worker switch": "went",
            "destination-worker switch": "went",
        },
        {
            "destination-standby went": "stayed",
            "source-standby switch": "went",
            "destination-standby go": "lost",
            "source-standby yield": "lost",
        },
    ],
    ids=["ours", "standbys"],
)
def test_at_the_decisive_moments(pods, undisturbed, rows):  # noqa: F811
    assert {row: pods.row(*row.split()) for row in rows} == rows
    assert pods.finish() == undisturbed
