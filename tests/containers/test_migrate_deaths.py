"""Whoever dies while a container migrates: the job lives exactly once, or the error says that it is lost and
its last snapshot restores.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from cw_snapshot.coordinator.protocol.barrier import MIGRATION
from cw_snapshot.lab import namespaces
from tests.lab.conftest import make_lab, undisturbed  # noqa: F401
from tests.support.containers.moves import MovingPods
from tests.support.containers.runtimes import Box
from tests.support.engine import eventually, losses
from tests.support.lab.cluster import EXCHANGE, is_spawner
from tests.support.lab.faulty import FAULTS
from tests.support.root.kill_table import stopped

pytestmark = [pytest.mark.root, pytest.mark.lab, pytest.mark.slow]

# A victim is killed before a phase. Where a party does nothing in a phase, one row stands for both sides of
# it: a source in WENT and GO, a destination in STOP and SKELETON, a staying tree in AHEAD, SKELETON and WENT.
# The row before WENT is kept for all, because there the death races with the commit.
PHASES = {
    "source": "ahead open stop skeleton rebuild yield went switch complete",
    "destination": "ahead open rebuild yield went switch go complete",
    "staying": "open stop skeleton yield went switch go complete",
}
ROWS = {
    "command": " ".join(MIGRATION),
    **{f"{role}-{part}": PHASES[role] for part in ("worker", "agent", "standby") for role in PHASES},
    # A guard lives only until YIELD, and a destination's starts in REBUILD.
    "source-guard": "stop skeleton rebuild yield",
    "destination-guard": "yield",
    "staying-guard": "stop skeleton yield",
}


def allowed(victim: str, phase: str) -> set[str]:
    """What may become of the job. Only the end of a container that has the valid copy of a tree loses it."""
    committed = MIGRATION.index(phase) > MIGRATION.index("went")
    if victim in ("staying-standby", "destination-standby" if committed else "source-standby"):
        return {"lost", "went"} if (victim, phase) == ("source-standby", "went") else {"lost"}
    if victim.endswith("guard") or (phase == "went" and victim not in ("command", "destination-standby")):
        return {"went", "stayed"}
    return {"went" if committed else "stayed"}


class DyingPods(MovingPods):
    """One tree goes back and forth between n2 and n3. A container that still waits is used again."""

    source, destination, spare, tree = "n2", "n3", None, 1

    @property
    def on_first(self) -> tuple[str, str]:
        """The options of a command on the node of rank 0, which keeps the job's record."""
        return "--state-dir", str(self.state("n1" if self.tree else self.source))

    def start(self) -> None:
        self.written = {rank: len(lines) for rank, lines in losses(self.out).items()}
        ranks = [self.rank(self.source if rank == self.tree else "n1", rank) for rank in (0, 1)]
        self.boxes = ranks if self.tree else ranks[::-1]  # the one that stays comes first
        for box in self.boxes:
            box.await_log("train")
        self.wait_steps(2)

    def row(self, victim: str, phase: str) -> str:
        """Kill `victim` before `phase`. Return what has become of the job: went, stayed or lost."""
        role, _, part = victim.partition("-")
        new = self.spare = self.waiting(
            self.destination, self.spare or self.rank(self.destination, self.tree)
        )
        node, box = {
            "source": (self.source, self.boxes[1]),
            "destination": (self.destination, new),
        }.get(role, ("n1", self.boxes[0]))
        command = self._hang_before(phase)
        if part == "agent":
            self.agents[node].kill()
        else:
            pids = {"": [command.pid], "standby": [box.pid]}.get(part) or self._ours(node, part)
            assert pids, f"there is no {victim} before {phase}"
            for pid in pids:
                os.kill(pid, signal.SIGKILL)
            if part == "standby":
                box.wait()
        command.send_signal(signal.SIGCONT)
        said = command.communicate()[0]
        code = json.loads(said or "{}").get("code")
        print(victim, phase, command.returncode, code, file=sys.stderr)
        if victim == "destination-standby" and phase in ("ahead", "open", "rebuild"):
            assert "no longer waits" in said and (command.returncode == 3) == (phase != "rebuild"), said
        if code == "moved-tree-lost":
            assert command.returncode == 10 and node in said, said
            self._restore()
            return "lost"
        if command.returncode == 10:
            assert part == "agent" and "cw-snapshot settle" in said, said
        else:
            self.wait_steps(2)  # with nobody's help
        if part == "agent":
            self.agents[node].start()
            self.wait_steps(2)
        return (
            "went"
            if self._went(command.returncode, said, killed=box if part == "standby" else None)
            else "stayed"
        )

    def _hang_before(self, phase: str) -> subprocess.Popen[str]:
        options = (*self.on_first, "--max-pause", "100s", "--json")
        words = ("migrate", "train", "--from", self.source, "--to", self.destination, *options)
        command = self.engine.other_process(
            [sys.executable, str(FAULTS), "command", "hang", "before", phase, *words],
            env=self.engine.environment,
            stdout=subprocess.PIPE,
            text=True,
        )
        eventually("it hangs", lambda: command.poll() is not None or stopped([command.pid]), 120)
        assert command.poll() is None, command.stdout.read()
        return command

    def _went(self, status: int, said: str, killed: Box | None) -> bool:
        """Return whether the tree has moved, and check that the other container has nothing of it."""
        self._await_idle()
        went = (
            self.engine.ok("settle", "train", *self.on_first, "--json").json["nodes"][self.tree]
            != self.source
        )
        assert status not in ((3, 4) if went else (0,)), said
        old, new = self.boxes[1], self.spare
        if went:
            assert old.wait() == (137 if old is killed else 0), old.logs()
            self.boxes[1], self.source, self.destination = new, self.destination, self.source
        if went or new is killed:
            self.spare = None
        else:
            inside = [Path(new.network).name]
            eventually("the copy is gone", lambda: "python3" not in namespaces.processes(inside).values(), 60)
            assert new.running(), new.logs()
        self.assert_no_step_twice()
        return went

    def _restore(self) -> None:
        """Start all containers again, as a scheduler would."""
        for box in (self.spare, *self.boxes[::-1]):
            box.remove()
        self.spare = None
        self._await_idle()
        self.assert_no_step_twice()
        self.start()
        self.boxes[0].await_log("goes on from")

    def assert_no_step_twice(self) -> None:
        """Since the last restore."""
        for rank, lines in losses(self.out).items():
            steps = [line.split()[1] for line in lines[self.written.get(rank, 0) :]]
            assert len(set(steps)) == len(steps), f"rank {rank}"

    def _await_idle(self) -> None:
        parts = [(node, part) for node in self.agents for part in ("worker", "guard")]
        eventually("workers and guards have ended", lambda: not any(self._ours(*one) for one in parts), 120)

    def _ours(self, node: str, part: str) -> list[int]:
        """The workers or the guards of a node."""
        here = namespaces.processes([self.lab.node(node).namespace])
        if part == "guard":
            return [pid for pid, comm in here.items() if comm == "cw-guard"]
        found = []
        for pid in here:
            with suppress(OSError):
                if b"node.worker" in Path(f"/proc/{pid}/cmdline").read_bytes() and not is_spawner(pid):
                    found.append(pid)
        return found


@pytest.fixture
def pods(engine, make_lab, podman):  # noqa: F811
    return DyingPods(engine, make_lab(nodes=3, nics=1), podman, EXCHANGE)


@pytest.mark.parametrize(
    "party", ["command", "guard", *(one for one in ROWS if "-" in one and "guard" not in one)]
)
def test_in_every_phase(pods, undisturbed, party):  # noqa: F811
    pods.start()
    pods.take(*pods.on_first, "--max-pause", "100s")
    for victim in (one for one in ROWS if one.endswith(party)):
        for phase in ROWS[victim].split():
            assert pods.row(victim, phase) in allowed(victim, phase), (victim, phase)
    assert pods.finish() == undisturbed


def test_the_record_follows_rank_0(pods, undisturbed):  # noqa: F811
    """Each row's command runs on the node to which the row before has left the job's record."""
    pods.tree = 0
    pods.start()
    rows = ("command went", "command switch", "destination-worker switch", "destination-agent complete")
    for victim, phase in map(str.split, (*rows, "source-agent switch")):
        assert pods.row(victim, phase) in allowed(victim, phase), (victim, phase)
    pods.take(*pods.on_first, "--max-pause", "100s")
    assert pods.finish() == undisturbed
