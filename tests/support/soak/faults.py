"""Carries out the steps of `plan.py`: faults, and an operator's commands."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial

from cw_snapshot._system.libc import LIBC, check
from cw_snapshot.lab import agents, namespaces
from tests.support.engine import COMMAND
from tests.support.prefork import forked
from tests.support.soak.plan import Step
from tests.support.soak.soak import NODES, Soak

_LONG_LIVED = "n3"
"""This node may be cut off, but its agent is never killed. So a slow leak has time to show."""
_SICK_SECONDS = 3700
"""A policy shuns a node that it has left for an hour, so it may leave only one in that time."""
_AT_FDCWD = -100
_RENAME_EXCHANGE = 2


class Faults:
    """Each action returns what it has hit, or None if it could not be done now."""

    def __init__(self, soak: Soak) -> None:
        self.away: set[str] = set()
        """The nodes that are dead or cut off."""
        self.drained: set[str] = set()
        self.may_end_ranks = False
        """Whether a step of this episode was a reason to end a rank."""
        self.commands: list[tuple[Sequence[str], subprocess.Popen[bytes]]] = []
        self._soak = soak
        self._lab = soak.lab
        self._next_drain = 0.0
        self._most_away = 0
        self._actions: dict[str, Callable[[Step], str | None]] = {
            "node dies": partial(self._lose_node, self._lab.kill),
            "node dies unconfirmed": partial(self._lose_node, partial(self._lab.kill, confirmed=False)),
            "node reboots": partial(self._lose_node, partial(self._lab.kill, confirmed=False), briefly=True),
            "node is cut off": partial(self._lose_node, self._lab.isolate, kills=False),
            "node is cut off briefly": partial(self._lose_node, self._lab.isolate, kills=False, briefly=True),
            "management network is cut": partial(self._lose_node, self._cut_management, kills=False),
            "management network is cut briefly": partial(
                self._lose_node, self._cut_management, kills=False, briefly=True
            ),
            "node is drained": self._drain,
            "agent restarts": self._restart_agent,
            "leader is killed": partial(self._kill_leader, commands=False),
            "leader is killed with its commands": partial(self._kill_leader, commands=True),
            "etcd loses a member": lambda step: self._kill_etcd(step, f"etcd{1 + step.choice % 3}"),
            "etcd is away": self._kill_etcd,
            "repository is away": self._hide_repository,
            "policy takes": lambda _: "",
            "operator takes": lambda _: self._command("take", "train"),
            "operator takes and stops": lambda _: self._command("take", "train", "--stop"),
            "operator recovers": lambda _: self._command("recover", "train"),
            "operator migrates": self._migrate,
            "operator is killed": self._kill_commands,
        }

    def begin_episode(self) -> None:
        self.commands.clear()
        self.may_end_ranks = False
        # With more nodes away, only a person could prove a death.
        self._most_away = self._soak.witness_margin

    def do(self, step: Step) -> str | None:
        return self._actions[step.action](step)

    def unfinished(self) -> list[str]:
        """Return the brief faults and the commands that have not ended yet."""
        running = [" ".join(words) for words, process in self.commands if process.poll() is None]
        return self._soak.pending() + running

    def repair(self) -> None:
        """Bring all nodes back into service."""
        for node in sorted(self.away | self.drained):
            self._revive(node)

    def close(self) -> None:
        for _, process in self.commands:
            process.kill()
            process.wait()

    def _choose(self, step: Step, *, kills: bool) -> str:
        """Choose a node: an opening hits the job, and a later step may also hit a spare or a destination."""
        nodes = self._soak.placement * 2 + list(NODES if self.away or self.commands else ())
        nodes = [node for node in nodes if node in NODES and node not in self.away]
        nodes = [node for node in nodes if not (kills and node == _LONG_LIVED)]
        return nodes[step.choice % len(nodes)]

    def _lose_node(
        self, fault: Callable[[str], None], step: Step, *, kills: bool = True, briefly: bool = False
    ) -> str | None:
        if len(self.away) >= self._most_away:
            return None
        node = self._choose(step, kills=kills)
        self.away.add(node)
        self.may_end_ranks = True
        fault(node)
        if briefly:
            self._soak.later(step.seconds, f"{node} is back", partial(self._revive, node))
        return node

    def _revive(self, node: str) -> None:
        self._lab.revive(node)
        self.away.discard(node)
        self.drained.discard(node)

    def _cut_management(self, node: str) -> None:
        port = self._lab.node(node).management.name
        namespaces.run(["bridge", "-n", self._lab.plan.switch, "link", "set", "dev", port, "state", "0"])

    def _drain(self, step: Step) -> str | None:
        if self._soak.seconds < self._next_drain:
            return self._migrate(step)
        self._next_drain = self._soak.seconds + _SICK_SECONDS
        node = self._choose(step, kills=False)
        self.drained.add(node)
        self.may_end_ranks = True
        self._lab.drain(node)
        return node

    def _restart_agent(self, step: Step) -> str | None:
        node = self._choose(step, kills=True)
        pid = agents.agent_pid(self._lab.folder, self._lab.node(node))
        if pid is None:
            return None
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
        start = partial(agents.start_missing, self._lab.plan, self._lab.folder)
        self._soak.later(step.seconds / 3, f"the agent of {node} is back", start)
        return node

    def _kill_leader(self, _: Step, *, commands: bool) -> str | None:
        """It is started again at once, as by systemd."""
        runners = self._soak.runners
        leader = next(filter(runners.leads, runners.processes), None)
        if leader is not None:
            runners.kill(leader, commands=commands)
            runners.start(leader)
        return leader

    def _kill_etcd(self, step: Step, *members: str) -> str:
        self._lab.etcd.kill(*members)
        self._soak.later(step.seconds, "etcd is whole", self._lab.etcd.revive)
        return " ".join(members)

    def _hide_repository(self, step: Step) -> str | None:
        """Put a file in its place, in one step, so that no writer can begin a new folder there."""
        repository = self._soak.engine.repository
        if not repository.is_dir():
            return None
        aside = repository.with_name("repository-aside")
        aside.touch()

        def exchange() -> None:
            check(LIBC.renameat2(_AT_FDCWD, bytes(repository), _AT_FDCWD, bytes(aside), _RENAME_EXCHANGE))

        exchange()
        self._soak.later(step.seconds, "the repository is back", exchange)
        return ""

    def _migrate(self, step: Step) -> str:
        free = [node for node in NODES if node not in self._soak.placement]
        source = self._choose(step, kills=False)
        self.may_end_ranks = True
        return self._command("migrate", "train", "--from", source, "--to", free[step.choice // 3 % len(free)])

    def _command(self, *words: str) -> str:
        engine = self._soak.engine
        with (engine.folder / "operator.log").open("a") as log:
            print(f"$ {' '.join(words)}  # at {self._soak.seconds:.1f} s", file=log, flush=True)
            process = subprocess.Popen(
                forked([COMMAND, *words]), env=engine.environment, stdout=log, stderr=log
            )
        self.commands.append((words, process))
        self.may_end_ranks |= "--stop" in words
        return " ".join(words)

    def _kill_commands(self, _: Step) -> str | None:
        running = [(words, process) for words, process in self.commands if process.poll() is None]
        for _, process in running:
            process.kill()
        return ", ".join(words[0] for words, _ in running) or None
