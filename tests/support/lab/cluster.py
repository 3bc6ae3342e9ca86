"""A training on the nodes of a lab, as a test sees it."""

from __future__ import annotations

import os
import signal
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

from cw_snapshot.lab import namespaces
from cw_snapshot.lab.labs import Lab
from cw_snapshot.snapshot.kernel import procfs
from tests.support.engine import Engine, alive, eventually, losses

_ROOT = Path(__file__).parents[3]
Program = tuple[str | Path, ...]
TRAINING: Program = (
    _ROOT / "examples" / "train_ddp.py", "--steps", "400", "--width", "128", "--workers", "1"
)  # fmt: skip
"""A real one. Its ranks cost 4 s of a processor before their first step."""
EXCHANGE: Program = (_ROOT / "tests/support/jobs/exchange.py", "--steps", "1200")
"""What does as a training does, for tests that are not about torch."""


class Cluster:
    """A lab, and commands that know it."""

    def __init__(self, engine: Engine, lab: Lab, program: Program) -> None:
        self.engine = engine
        self.program = program
        self.world = 2
        self.lab = lab
        engine.environment["CW_SNAPSHOT_CLUSTER"] = str(lab.cluster_file)
        self.out = engine.folder / "out"
        self.slow = engine.folder / "slow"
        self.slow.touch()

    def train(self, nodes: str, *launcher: str | Path, run: tuple[str, ...] = (), world: int = 2) -> None:
        self.world = world
        command = [*launcher, *(() if launcher else (sys.executable, "-u")), *self.program]
        self.engine.ok(
            "run", "--job-id", "train", "--nodes", nodes, *run, "--",
            *command, "--out", self.out, "--slow-while", self.slow,
        )  # fmt: skip
        self.wait_steps(10)

    def wait_steps(self, more: int) -> None:
        """Wait until every rank has written so many lines more."""
        before = {rank: len(lines) for rank, lines in losses(self.out).items()}

        def done() -> bool:
            now = losses(self.out)
            ended = [rank for rank, lines in now.items() if "final" in "".join(lines[-1:])]
            assert not ended, f"the training was too short for this test: ranks {ended} are at its end"
            return len(now) == self.world and all(
                len(lines) >= before.get(rank, 0) + more for rank, lines in now.items()
            )

        try:
            eventually(f"{more} more steps", done, 150)
        except AssertionError as error:
            raise AssertionError("\n".join([str(error), *self.logs()])) from error

    def logs(self) -> list[str]:
        """The last words of every tree, without torch's frames."""
        found = []
        for path in sorted((self.lab.folder / "nodes").glob("*/trees/*/jobs/*/*/output.log")):
            lines = [line for line in path.read_text().splitlines() if not line.startswith("frame #")]
            found += [f"== {path}", *lines[-20:]]
        return found

    def take(self, *options: str) -> Any:
        return self.engine.ok("take", "train", "--json", *options).json

    def migrate(self, source: str, destination: str) -> Any:
        words = ("--from", source, "--to", destination, "--max-pause", "60s", "--json")
        return self.engine.ok("migrate", "train", *words).json

    def on(self, node: str) -> list[str]:
        """What is on a node besides its agent and spawner: processes, tables and the job's sockets."""
        member = self.lab.node(node)
        here, inside = namespaces.processes([member.namespace]), namespaces.command_prefix(member.namespace)
        found = [f"{comm} {pid}" for pid, comm in self.jobs().items() if pid in here]
        found += namespaces.run([*inside, "nft", "list", "tables"]).splitlines()
        return (
            found
            + namespaces.run(
                [*inside, "ss", "-Htan", "exclude", "time-wait", "sport = 29400 or dport = 29400"]
            ).splitlines()
        )

    def assert_empty(self, *nodes: str) -> None:
        with suppress(AssertionError):
            eventually("they are empty", lambda: not any(map(self.on, nodes)), 40)
        left = {node: self.on(node) for node in nodes}
        assert not any(left.values()), left

    def kill(self) -> None:
        """Everything of the job at once, on all nodes."""
        nodes = [node.namespace for node in self.lab.plan.members]
        inits = [pid for pid, comm in namespaces.processes(nodes).items() if comm == "cw-init"]
        for pid in inits:
            os.kill(pid, signal.SIGKILL)
        eventually("it is gone", lambda: "python" not in self.jobs().values(), 20)
        # A process leaves its network namespace before it has ended, and the job runs until its init has.
        eventually("its inits have ended", lambda: not any(map(alive, inits)), 20)

    def jobs(self) -> dict[int, str]:
        """Processes on the nodes but the agents and their spawners."""
        agents = {
            int((self.lab.folder / "nodes" / node.name / "agent.pid").read_text())
            for node in self.lab.plan.members
        }
        nodes = [node.namespace for node in self.lab.plan.members]
        found = namespaces.processes(nodes)
        return {pid: comm for pid, comm in found.items() if pid not in agents and not is_spawner(pid)}

    def restore(self, snapshot: str, nodes: str, *options: str) -> Any:
        return self.engine.ok("restore", snapshot, "--nodes", nodes, "--json", *options).json

    def finish(self) -> dict[int, dict[str, str]]:
        """Let it train to its end; the loss of each step of each rank."""
        self.slow.unlink()
        # Only a standstill fails: how long all steps take depends on the machine's load.
        seen = losses(self.out)
        while not all("final" in "".join(lines[-1:]) for lines in seen.values()):
            eventually("it trains on", lambda before=seen: losses(self.out) != before, 120, 0.2)
            seen = losses(self.out)
        return by_step(self.out)


def is_spawner(pid: int) -> bool:
    """Its workers have the same command line, and while it starts the same name; but another parent."""
    try:
        parent = procfs.read_stat(pid).ppid
        own, parents = (Path(f"/proc/{p}/cmdline").read_bytes().split(b"\0") for p in (pid, parent))
    except (OSError, procfs.ProcessGoneError):
        return False
    return b"spawner" in own and b"--listen" in parents


def by_step(out: Path) -> dict[int, dict[str, str]]:
    """The loss of each step of each rank; a step that was computed twice has the same one."""
    found: dict[int, dict[str, str]] = {}
    for rank, lines in losses(out).items():
        for line in lines:
            step, value = line.split()[1:3]
            assert found.setdefault(rank, {}).setdefault(step, value) == value, f"rank {rank}, step {step}"
    return found
