"""Hollow tasks of a Slurm step: what cw-task shows its agent, and asks it after a requeue."""

from __future__ import annotations

import logging
import time

from benchmarks.hollow.nodes.containers import TETHER, TreeParent
from benchmarks.hollow.nodes.node import this_node
from benchmarks.hollow.nodes.patching import multiply, nothing, rebind, returning
from benchmarks.hollow.nodes.trees import find, processes
from benchmarks.hollow.scenario import COMMAND, SLURM_JOB
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.node.local_socket import SocketPeer
from cw_snapshot.coordinator.protocol.messages.slurm import StepOnNode, WrappedTask
from cw_snapshot.coordinator.records.slurm.local_tasks import WrapperFacts
from cw_snapshot.coordinator.slurm.node import on_begin, tasks
from cw_snapshot.coordinator.slurm.node.caller import CallingTask
from cw_snapshot.coordinator.slurm.node.gang_places import GangPlace
from cw_snapshot.coordinator.slurm.node.step_reporter import report_steps
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.runtimes.slurm_tasks import SlurmStepId

_STEP = SlurmStepId(SLURM_JOB, "0")
_WAIT_SECONDS = 86400
_POLLS_A_SECOND = 100
"""Of all waiting tasks together: what this machine can afford beside the restore."""
_log = logging.getLogger(__name__)
_reporting: set[str] = set()


class HollowTask(TreeParent):
    """A task of the job's first attempt. Its pid also stands for its slurmstepd."""

    runtime_name = "slurm"
    state = "started"

    def __init__(self, rank: int) -> None:
        super().__init__(rank)
        self._begin()

    def _begin(self) -> None:
        self.fork()
        self.root.run()

    def facts(self) -> WrapperFacts:
        size = self.node.scenario.nodes
        return WrapperFacts(
            self.state, False, 0, self.rank, size, TETHER, True, _WAIT_SECONDS, "on", [*COMMAND]
        )


class RequeuedTask(HollowTask):
    state = "waiting"
    waits = True

    def _begin(self) -> None:
        runtime.start_thread(self._wait_for_restore, name="task")

    def _wait_for_restore(self) -> None:
        peer = SocketPeer(self.pid, self.pid, 0, 0, ())
        caller = CallingTask(self.node.settings, peer, _STEP, self.pid, self.facts())
        pause = max(caller.poll_seconds, self.node.scenario.nodes / _POLLS_A_SECOND)
        answer = "wait"
        while answer in ("wait", "restoring"):
            time.sleep(pause * self.node.chance("poll").uniform(0.5, 1) if self.rank else caller.poll_seconds)
            with dropping(CwError):  # a task asks again
                answer = on_begin.answer(caller, 0)
        if answer != "restored":
            _log.warning("the task on %s was told: %s", self.node.name, answer)
        self.state = "restored"
        self.waits = False


def _report_steps(node: str, settings: Settings) -> None:
    """Of the agent's service for tasks, the runner needs the reports. No task here uses its socket."""
    if node not in _reporting:
        _reporting.add(node)
        runtime.start_thread(report_steps, node, settings, name="steps")


def _local_daemons() -> list[tuple[int, SlurmStepId]]:
    here = (process for process in list(processes.values()) if process.node is this_node())
    return [(process.pid, _STEP) for process in here if isinstance(process, HollowTask)]


def _describe(daemon: int, *_: object, **__: object) -> StepOnNode:
    return StepOnNode(tasks=[tasks.wrapped_task(daemon)], reason="", evidence="", logs={})


def _place_of(_step: str, task: WrappedTask) -> tuple[int, GangPlace, int]:
    return task["pid"], GangPlace(), task["rank"]


def replace_tasks(patience: int) -> None:
    """Replace what an agent asks the kernel about Slurm's processes."""
    rebind(
        {
            "coordinator.records.slurm.local_tasks:read": lambda pid: find(pid).facts(),
            "coordinator.records.slurm.local_tasks:leave_mark": nothing,
            "coordinator.slurm.node.service:serve_tasks": _report_steps,
            "coordinator.slurm.node.tasks:_local_daemons": _local_daemons,
            "coordinator.slurm.node.tasks:_describe": _describe,
            "coordinator.slurm.node.tasks:root_of": lambda task: find(task["pid"]).root.pid,
            "coordinator.slurm.node.gang_places:place_of": _place_of,
            "coordinator.slurm.node.containers:has_writable_image": returning(False),
            "snapshot.files.temporary.locations:environment_of": returning({}),
            "snapshot.kernel.procfs:ns_pid": lambda pid: pid,
        }
    )
    tasks.REAPER = "hollow"
    multiply(patience, "coordinator.slurm.node.tasks:_STEP_SECONDS")
