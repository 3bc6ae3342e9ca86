"""Carries out a script's steps in the simulation."""

from __future__ import annotations

import signal
from pathlib import Path
from typing import Any

from cw_snapshot.coordinator.node import worker
from cw_snapshot.storage.catalog.repository import Repository
from tests.support.simulation import trees
from tests.support.simulation.cluster import SimulatedCluster, document_of
from tests.support.simulation.comparison.scripts import NODES, Command, Step, agents_reports, outcome_of
from tests.support.simulation.job import job
from tests.support.simulation.network import network
from tests.support.simulation.plan import Setup
from tests.support.simulation.repository import backend
from tests.support.simulation.scheduler import scheduler

_SETTLES_WITHIN = 30
"""Seconds after a step. They outlast the scripts' lease."""


class SimulatedNodes:
    def __init__(self, folder: Path) -> None:
        self._cluster = SimulatedCluster(Setup(nodes=len(NODES)), folder)
        self._cluster_file = folder / "cluster.json"
        self._machines = {node.name: node for node in self._cluster.nodes}
        self._head = self._cluster.heads[0]
        self._fault = ""
        self._participant_for = worker.participant_for
        worker.participant_for = self._faulty_participant
        trees.TreeRestore.on_rewind = lambda: None

    def run(self, steps: list[Step]) -> list[dict[str, Any]]:
        """Return each step's outcome, and the state in which it leaves the nodes."""
        results = []

        def main() -> int:
            self._cluster.set_up()
            scheduler.sleep(1)
            for step in steps:
                outcome = (
                    self._command(step) if isinstance(step, Command) else getattr(self, step.kind)(step.node)
                )
                network.changed()
                for _ in range(_SETTLES_WITHIN):
                    job.tick()
                    scheduler.sleep(1)
                results.append({"outcome": outcome, "state": self._state()})
            return 0

        director = scheduler.start_process(
            self._head, "script", main, environment=self._cluster.environment(self._head)
        )
        scheduler.run(lambda: not director.alive)
        return results

    def _command(self, step: Command) -> dict[str, Any]:
        self._fault = step.fault
        command = self._cluster.start_command(self._head, step.words)
        scheduler.wait_for_exit(command)
        assert not self._fault, f"never reached: {step}"
        return outcome_of(command.status, document_of(command))

    def _faulty_participant(self, *arguments: Any) -> Any:
        participant = self._participant_for(*arguments)
        run_phase = participant.run_phase

        def run_with_faults(phase: str) -> Any:
            self._strike(f"before {phase}")
            result = run_phase(phase)
            self._strike(f"after {phase}")
            return result

        participant.run_phase = run_with_faults
        return participant

    def _strike(self, moment: str) -> None:
        machine = scheduler.process.machine
        for victim in filter(None, (scheduler.process, self._cluster.daemon(machine))):
            if self._fault == f"{machine.name} {victim.role} {moment}":
                self._fault = ""
                scheduler.end_process(victim, -signal.SIGKILL)
                scheduler.sleep(0)  # a killed process ends only where it blocks

    def _state(self) -> dict[str, Any]:
        answering = [
            node.name
            for node in self._cluster.nodes
            if self._cluster.daemon(node) and network.connects(self._head, node)
        ]
        return {
            "trees": sorted(
                f"{tree.machine.name} {'runs' if tree.runs else 'is paused'}" for tree in job.living()
            ),
            "snapshots": len(Repository.open(backend, []).list_snapshots("job")),
            **agents_reports(self._cluster_file, answering),
        }

    def kill_root(self, node: str) -> None:
        (tree,) = (tree for tree in job.living() if tree.machine.name == node)
        scheduler.send_signal(tree.process, signal.SIGKILL)

    def finish(self, _: str) -> None:
        job.length = max(tree.step for tree in job.living()) + 1

    def power_off(self, node: str) -> None:
        self._cluster.power_off(self._machines[node])

    def isolate(self, node: str) -> None:
        network.cuts.append((self._machines[node], None))

    def revive(self, node: str) -> None:
        network.cuts.clear()
        self._cluster.power_on(self._machines[node])
        self._cluster.start_daemon(self._machines[node])
