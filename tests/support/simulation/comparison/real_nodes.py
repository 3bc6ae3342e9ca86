"""Carries out a script's steps on the nodes of a lab."""

from __future__ import annotations

import os
import signal
import time
from typing import Any

from cw_snapshot.lab import agents, namespaces
from tests.support.lab.faulty import Faulty
from tests.support.root.kill_table import stopped
from tests.support.simulation.comparison.scripts import (
    LEASE_SECONDS,
    NODES,
    PROGRAM,
    Command,
    Step,
    agents_reports,
    outcome_of,
)


class RealNodes:
    def __init__(self, cluster: Faulty) -> None:
        self._cluster = cluster
        self._lab = cluster.lab
        self._isolated: set[str] = set()
        self._end_file = cluster.engine.folder / "end"
        cluster.engine.environment["END_FILE"] = str(self._end_file)

    def do(self, step: Step) -> dict[str, Any] | None:
        """Return a step's outcome, once no worker or guard is left that could still change a tree."""
        outcome = self._command(step) if isinstance(step, Command) else getattr(self, step.kind)(step.node)
        self._cluster.assert_clean()
        return outcome

    def _command(self, step: Command) -> dict[str, Any]:
        self._cluster.faults.write_text(step.fault)
        done = self._cluster.engine.run(*step.words)
        assert not self._cluster.faults.read_text(), f"never reached: {step}\n{done.out}"
        return outcome_of(done.code, done.json)

    def state(self) -> dict[str, Any]:
        with_agent = [node for node in NODES if agents.agent_pid(self._lab.folder, self._lab.node(node))]
        answering = [node for node in with_agent if node not in self._isolated]
        roots = [(node, pid) for node in NODES for pid in self._roots(node)]
        return {
            "trees": sorted(f"{node} {'is paused' if stopped([pid]) else 'runs'}" for node, pid in roots),
            "snapshots": self._cluster.snapshots(),
            **agents_reports(self._lab.cluster_file, answering),
        }

    def _roots(self, node: str) -> list[int]:
        processes = namespaces.processes([self._lab.node(node).namespace])
        return [pid for pid, name in processes.items() if name == PROGRAM[0]]

    def kill_root(self, node: str) -> None:
        (root,) = self._roots(node)
        os.kill(root, signal.SIGKILL)

    def finish(self, _: str) -> None:
        self._end_file.touch()

    def power_off(self, node: str) -> None:
        self._lab.kill(node, confirmed=False)

    def isolate(self, node: str) -> None:
        self._isolated.add(node)
        self._lab.isolate(node)

    def revive(self, node: str) -> None:
        if node in self._isolated:
            # As a witness, it has renewed its own tree's lease to the end. For one more term it may miss a
            # new lease, which only a runner sends again. In the simulation, that time passes after each step.
            time.sleep(LEASE_SECONDS + 1)
        self._isolated.discard(node)
        self._lab.revive(node)
