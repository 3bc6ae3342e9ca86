"""Takes a job several times while nodes are late or fail uploads. Each take must succeed with one pause."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from cw_snapshot.coordinator.node.worker import OperationWorker
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.storage.errors import StoreUnreachableError
from tests.support.simulation.cluster import document_of
from tests.support.simulation.job import JOB
from tests.support.simulation.late_nodes import trees
from tests.support.simulation.late_nodes.plan import REAL_NODES, START, Delay, LatePlan, TakeFaults
from tests.support.simulation.repository import backend
from tests.support.simulation.scenario import Scenario
from tests.support.simulation.scheduler import Machine, Process, ViolationError, scheduler
from tests.support.simulation.trees import dumps

_LATEST_STALL = 0.01
"""A stall begins within these seconds of its phase, so that it meets any of CUT's first rounds."""


class LateScenario(Scenario):
    _plan: LatePlan

    def _start_job(self) -> None:
        """Start the job without a policy, whose takes would get in the way."""
        scheduler.sleep(0.1)
        nodes = ",".join(node.name for node in self._cluster.nodes)
        self._succeed(self._faults.command(0, "run", "--job-id", JOB, "--nodes", nodes, "--", "train"))

    def _require_take(self) -> None:
        trees.install()
        pause_for_trees = deadlines.pause_for_trees
        deadlines.pause_for_trees = lambda _: pause_for_trees(REAL_NODES)
        OperationWorker._run_phase = self._with_delays(OperationWorker._run_phase)
        scheduler.on_call = self._fail_upload
        failures = list(filter(None, map(self._take, self._plan.takes)))
        self.struck["failed takes"] = len(failures)
        if failures:
            raise ViolationError("\n".join(failures))

    def _take(self, faults: TakeFaults) -> str:
        """Return what has gone wrong; nothing if the take has succeeded with one pause."""
        self._delays = {(delay.phase, delay.node): delay for delay in faults.delays}
        self._failing = set(faults.failed_uploads)
        dumped = len(dumps)
        committed = len(self._safety.snapshots)
        for node in self._cluster.nodes:
            self._begin_phase(START, node)
        command = self._faults.command(0, "take", JOB, *["--gpu"] * self._plan.gpu)
        scheduler.wait_for_exit(command)
        scheduler.sleep(10)
        report = document_of(command)
        if command.status or report["retries"]:
            return f"a take has failed: {report.get('message') or report['retries']}"
        assert len(dumps) - dumped == len(self._cluster.nodes) and len(self._safety.snapshots) > committed
        assert not self._delays and not self._failing, "a fault has not struck"
        return ""

    def _with_delays(self, run_phase: Callable[..., Any]) -> Callable[..., Any]:
        def run(worker: OperationWorker, participant: object, phase: str) -> Any:
            self._begin_phase(phase, scheduler.process.machine)
            return run_phase(worker, participant, phase)

        return run

    def _begin_phase(self, phase: str, node: Machine) -> None:
        delay = self._delays.pop((phase, node.name), None)
        if delay is None:
            return
        self.struck[delay.phase] += 1
        scheduler.note(str(delay), "fault")
        if delay.kind == "work":
            trees.slow_until[node] = scheduler.now + delay.seconds
        else:
            scheduler.after(scheduler.random.uniform(0, _LATEST_STALL), partial(self._stall, node, delay))

    def _stall(self, node: Machine, delay: Delay) -> None:
        trees.stalled_until[node] = scheduler.now + delay.seconds
        for process in self._cluster.processes(node):
            if process.role != "tree":
                self._faults._stall(process, delay.seconds)

    def _fail_upload(self, process: Process, call: str) -> None:
        if call.startswith("repository put") and process.machine.name in self._failing:
            self._failing.remove(process.machine.name)
            self.struck["failed upload"] += 1
            raise StoreUnreachableError(store=backend.location, what="its patience has ended")
