"""Finds the tasks of Slurm's steps on this node.

Each step has a daemon on the node, slurmstepd, whose children are its tasks. A task that our Slurm plugin has
wrapped is a chain: cw-task, then cw-reaper, then the user's command, which is the tree's root. The pid in a
`WrappedTask` is cw-reaper's. A step's `reason` says why it can't be snapshotted (docs/internals/slurm.md).
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from concurrent.futures import Future
from functools import partial

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.protocol.messages.slurm import (
    SlurmTasksAnswer,
    SlurmTasksQuestion,
    StepOnNode,
    WrappedTask,
)
from cw_snapshot.coordinator.records.slurm import local_tasks
from cw_snapshot.coordinator.records.slurm.sbatch_line import SbatchSubmission, submission_in
from cw_snapshot.coordinator.records.unprotected import UnprotectedReason
from cw_snapshot.coordinator.slurm.node import containers, gang_places, obstacles, outputs, unwrapped
from cw_snapshot.coordinator.slurm.node.handlers import has_handler, sessions_of, trees_of_task
from cw_snapshot.coordinator.slurm.node.private_tmp import has_private_files
from cw_snapshot.coordinator.slurm.node.task_facts import task_of
from cw_snapshot.snapshot.files.temporary.locations import environment_of
from cw_snapshot.snapshot.kernel import orphans, procfs
from cw_snapshot.snapshot.runtimes.slurm_tasks import BATCH, REAPER, SlurmStepId, served_by, uid_of

_LONGEST_EVIDENCE = 300
_STEP_SECONDS = 3
_YIELD_TO_OUTPUT = ("between-steps", "no-plugin")
"""The reasons that a script has whenever it runs a step, and a task whenever its job is only observed."""
_inspections_lock = runtime.new_lock()
_inspections: dict[int, Future[StepOnNode | None]] = {}
"""The background threads that describe steps, by the pid of the step's daemon."""


def find(_node: str, settings: Settings, question: SlurmTasksQuestion) -> SlurmTasksAnswer:
    """Describe the steps that are asked for. One that hangs on its user's files holds up no other."""
    inspections = {}
    with _inspections_lock:
        for pid in [pid for pid, inspection in _inspections.items() if inspection.done()]:
            del _inspections[pid]
        for pid, step, uid in asked_daemons(question):
            if pid not in _inspections:
                _inspections[pid] = runtime.in_background(partial(_unless_ending, settings, pid, uid, step))
            inspections[str(step)] = _inspections[pid]

    runtime.completed_within(inspections.values(), _STEP_SECONDS)
    # With the reason `no-agent`, the asker counts this node as silent for that step.
    timed_out = StepOnNode(tasks=[], reason="no-agent", evidence="", logs={})
    steps = {
        name: inspection.result() if inspection.done() else timed_out
        for name, inspection in inspections.items()
    }
    return {"steps": {name: step for name, step in steps.items() if step}}


def asked_daemons(question: SlurmTasksQuestion) -> list[tuple[int, SlurmStepId, int]]:
    """Return the pid of the slurmstepd, the step and its owner's uid, for each asked step on this node."""
    uids = question["steps"]
    return [(pid, step, uids[str(step)]) for pid, step in _local_daemons() if str(step) in uids]


def _local_daemons() -> Iterator[tuple[int, SlurmStepId]]:
    for pid in map(int, filter(str.isdecimal, os.listdir(procfs.PROC))):
        step = served_by(pid)
        with dropping(OSError, procfs.ProcessGoneError):  # it is ending
            # Virtual nodes see each other's processes.
            if step and procfs.namespace(pid, "net") == procfs.namespace(os.getpid(), "net"):
                yield pid, step


def steps_by_daemon() -> dict[int, SlurmStepId]:
    return dict(_local_daemons())


def submission_of(job: int) -> SbatchSubmission | None:
    """Return how a job was submitted, if its batch script's wrapper is on this node and knows that."""
    for daemon in (pid for pid, step in _local_daemons() if step == (job, BATCH)):
        with dropping(procfs.ProcessGoneError):
            for child in procfs.children(daemon):
                submission = submission_in(environment_of(child))
                if submission:
                    return submission
    return None


def _unless_ending(settings: Settings, daemon: int, uid: int, step: SlurmStepId) -> StepOnNode | None:
    with dropping(OSError, procfs.ProcessGoneError):
        return _describe(daemon, uid, settings, is_batch=step.step == BATCH)
    return None


def _describe(daemon: int, uid: int, settings: Settings, *, is_batch: bool) -> StepOnNode:
    tasks = []
    children = []
    reason = None
    uses_tmp = has_private_files(daemon)
    place = gang_places.read(settings, daemon)
    for child in orphans.living(procfs.children(daemon)):
        is_starting = procfs.read_stat(child).comm.startswith("slurmstepd")
        if is_starting or uid_of(child) != uid:
            continue
        children.append(child)
        # In a wrapped task, the child is cw-task, whose child is cw-reaper.
        grandchildren = containers.reapers_of(child)
        task = wrapped_task(grandchildren[0]) if grandchildren else None
        if task is None:
            reason = reason or obstacles.of_unwrapped(child)
            continue
        tree = place.first_rank + task["rank"]
        task["has_handler"] = has_handler(settings, tree, task["pid"], task["starttime"])
        task["uses_tmp"] = uses_tmp
        if is_batch:
            task["sessions"] = sessions_of(settings, task["rank"], task["pid"], task["starttime"])
        task = _with_container(task)
        if task["state"] in ("waiting", local_tasks.AFRESH):
            task["has_own_paths"] = containers.has_own_paths(task["pid"])
            task["has_writable_image"] = containers.has_writable_image(task["pid"])
        if task["rank"] == 0:
            for view in trees_of_task(settings, tree, task["pid"], task["starttime"]):
                task["job"] = view.record.id
                task["gang"] = place.gang
        tasks.append(task)
        # Check only the first task: those of a node are alike, and each check costs time.
        is_running = task["state"] == "started" and not task["is_saved"]
        if len(tasks) == 1 and is_running:
            reason = reason or _obstacle_of(task, is_batch=is_batch)
    return _with_outputs(daemon, children, uid, tasks, reason, is_batch=is_batch)


def _with_outputs(
    daemon: int,
    children: list[int],
    uid: int,
    tasks: list[WrappedTask],
    reason: UnprotectedReason | None,
    *,
    is_batch: bool,
) -> StepOnNode:
    """Complete a step's description with its output, and with what wrappers would find if it has none."""
    found_outputs = outputs.find(daemon, children, uid, is_batch=is_batch)
    is_left_alone = reason in (UnprotectedReason("no-plugin"), obstacles.HIDDEN_BY_APPTAINER)
    if reason is None or reason.code in _YIELD_TO_OUTPUT:
        reason = found_outputs.reason or reason
    evidence = reason.evidence[:_LONGEST_EVIDENCE] if reason else ""
    step = StepOnNode(
        tasks=tasks, reason=reason.code if reason else "", evidence=evidence, logs=found_outputs.logs
    )
    if is_left_alone and not (tasks or found_outputs.reason):
        step["unwrapped"] = unwrapped.describe(daemon, children, is_batch=is_batch)
    return step


def _obstacle_of(task: WrappedTask, *, is_batch: bool) -> UnprotectedReason | None:
    if "container" not in task:
        return obstacles.of_wrapped(task["pid"], root_of(task), is_batch=is_batch)
    outside = obstacles.around_container(task["container"]["outer"], task["pid"], is_batch=is_batch)
    return outside or obstacles.of_wrapped(task["pid"], root_of(task), is_batch=False)


def _with_container(outer: WrappedTask) -> WrappedTask:
    """Return the task with the inner wrapper in its place, if its command has started Apptainer."""
    reaper = containers.inner_reaper(outer["pid"])
    facts = local_tasks.read(reaper) if reaper else None
    inner = wrapped_task(reaper) if facts else None
    if not (facts and inner):
        is_starting = outer["state"] == "started" and containers.is_starting(outer["pid"])
        return {**outer, "state": containers.STARTING} if is_starting else outer
    return {
        **outer,
        "pid": inner["pid"],
        "starttime": inner["starttime"],
        # Only the outer one gets Slurm's signals, and a script may not pass them on.
        "state": inner["state"] if outer["state"] == "started" else outer["state"],
        "is_saved": inner["is_saved"],
        "tether": inner["tether"],
        "gpu": inner["gpu"],
        "container": {
            "number": facts.container,
            "outer": outer["pid"],
            "command": inner["command"],
            "folder": inner["folder"],
            "each_variable": inner["each_variable"],
        },
    }


def later_container(daemon: int) -> int:
    """Return the inner cw-reaper of a step's rank 0, if that has started a container since its adoption."""
    for child in procfs.children(daemon):
        for outer in containers.reapers_of(child):
            facts = local_tasks.read(outer)
            if facts and facts.is_marked and facts.rank == 0:
                inner = containers.inner_reaper(outer)
                return inner if inner and is_unadopted(inner) else 0
    return 0


def is_unadopted(reaper: int) -> bool:
    facts = local_tasks.read(reaper)
    return facts is not None and facts.state == "started" and not facts.is_marked


def wrapped_task(pid: int) -> WrappedTask | None:
    """Describe the task of a cw-reaper; None for any other process."""
    process = procfs.read_stat(pid)
    facts = local_tasks.read(pid) if process.comm == REAPER else None
    if facts is None:
        return None
    return task_of(pid, process.starttime, facts)


def root_of(task: WrappedTask) -> int:
    children = orphans.children_by_age(task["pid"])
    if not (children and procfs.is_running(task["pid"], task["starttime"])):
        raise procfs.ProcessGoneError(pid=task["pid"])
    return children[0]
