"""Answers a task that waits after a requeue: whether it starts from the top, or is being restored.

Slurm runs a requeued job's batch script again, as a new attempt. Our wrapper cw-task holds back a task and
repeats its question until the answer is final (docs/internals/slurm.md).

- The batch script starts at once, unless it was saved itself. It is told which of its steps may resume.
- For a step, rank 0 looks for a matching saved step, and starts a process that restores it (`restorer.py`).
  All tasks follow the outcome in the job's record, `record.starts[step]`. It is `waiting` or `restoring`, and
  in the end `resumed`, `anew` (start from the top) or `failed`.
"""

from __future__ import annotations

import logging
import os
from functools import partial

from cw_snapshot._system.launcher import INHERIT, NULL, HelperProcess, python_module
from cw_snapshot.coordinator.config import node_lists
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJobStore
from cw_snapshot.coordinator.records.slurm.documents import restore_hold
from cw_snapshot.coordinator.records.slurm.job_record import SlurmJobRecord, step_digests
from cw_snapshot.coordinator.schedulers import slurm_queue
from cw_snapshot.coordinator.standby.slurm.caller import CallingTask, SingleFlightCache
from cw_snapshot.coordinator.standby.slurm.tasks import wrapped_task
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.files.later.moves import CheckpointMoves
from cw_snapshot.snapshot.kernel.access.credentials import of_account
from cw_snapshot.snapshot.kernel.access.trusted_paths import ROOT
from cw_snapshot.snapshot.runtimes.slurm_tasks import BATCH

_log = logging.getLogger(__name__)
_RESTORER = "cw_snapshot.coordinator.standby.slurm.restorer"
_OLD_TIME = (
    "resumed with the date or time in its first command, so it still writes to the paths of that start"
)
_answers = SingleFlightCache[str]()
_restoring: set[int] = set()
"""The steps for which a restorer of this agent runs, each as the pid of its slurmstepd."""


def answer(caller: CallingTask, waited: int) -> str:
    """Return `wait`, `restoring`, `restored [LINE]`, `fail`, or `start STEPS LINE`.

    STEPS has the numbers of the steps that may resume, between commas, or is `-`. LINE is for the user.

    :param waited: the seconds for which the task has waited.
    :raises CwError: the store or Slurm is away. The task then asks again, until its own time is over.
    """
    # A step's tasks on this node share one answer. Rank 0 has its own, since it also starts the restorer.
    key = (caller.daemon, caller.facts.rank == 0)
    seconds_left = caller.facts.wait_seconds - waited
    return _answers.get(key, partial(_decide, caller, seconds_left), caller.poll_seconds)


def _decide(caller: CallingTask, seconds_left: int) -> str:
    record = caller.job_record()
    if record is None:
        return "start -"
    if caller.step.step == BATCH:
        record = _in_this_attempt(caller, record)
        record = caller.documents.change_if_needed(record, lambda stored: setattr(stored, "has_begun", True))
        numbers = record.waiting_numbers
        if BATCH not in numbers and BATCH not in record.starts:
            steps = f",{','.join(numbers)}," if numbers else "-"
            return _start(caller, record, steps, record.why_anew)
    return _follow_start(caller, record, seconds_left)


def _in_this_attempt(caller: CallingTask, record: SlurmJobRecord) -> SlurmJobRecord:
    """Return the job's record, after entering the requeue if it does not show that yet."""
    job = slurm_queue.single_job(record.number) if record.attempt != caller.facts.restarts else None
    if job is None or job.attempt <= record.attempt:
        return record
    cause = slurm_queue.cause_of_requeue(record)
    return caller.documents.change(
        record, lambda stored: stored.begin_attempt(job.attempt, job.started, job.hostlist, cause)
    )


def _follow_start(caller: CallingTask, record: SlurmJobRecord, seconds_left: int) -> str:
    """Answer from the step's recorded outcome. While there is none, rank 0 keeps a restorer running."""
    step = caller.step.step
    documents = caller.documents
    is_first = caller.facts.rank == 0
    # At rank 0's first question, `match` compares the step with the saved ones, and enters it in `starts`.
    task = wrapped_task(caller.peer.pid) if is_first and step not in record.starts else None
    if task:
        digests = step_digests(step, task["folder"], task["command"], node_lists.parse(record.nodes))
        record = documents.change(
            record, lambda stored: stored.match(step, task["size"], digests, task["variables"])
        )

    has_restorer = documents.store.holder(restore_hold(record.number, step)) is not None
    if seconds_left < 0 and not has_restorer:
        why = "the agent on the node of its first task does not work"
        record = documents.change(record, lambda stored: stored.start_anew(step, why))

    start = record.starts.get(step)
    if start and start.outcome == "resumed":
        return f"restored {_OLD_TIME}" if start.has_old_time else "restored"
    if start and start.outcome == "failed":
        return "fail"
    if start and start.outcome == "anew":
        return _start(caller, record, "-", start.why)

    needs_restorer = not has_restorer and caller.daemon not in _restoring
    if is_first and needs_restorer:
        _restoring.add(caller.daemon)
        runtime.start_thread(_run_restorer, caller, seconds_left, name="restorer")
    return "restoring" if has_restorer else "wait"


def _start(caller: CallingTask, record: SlurmJobRecord, steps: str, why: str) -> str:
    """Return the answer `start`. With a reason `why` saved work is given up, also put back checkpoints."""
    if not why:
        return f"start {steps}"
    why = "".join(filter(str.isprintable, " ".join(why.split())))  # it may have names of files
    _log.info("Slurm step %s starts from the top: %s", caller.step, why)
    _put_back(caller, record)
    return f"start {steps} starting from the top, because {why}; snapshots are kept"


def _put_back(caller: CallingTask, record: SlurmJobRecord) -> None:
    """Put back the checkpoints that a restore has set aside, since the job will look for its newest."""
    for step in record.steps:
        with dropping(OSError, CwError):  # no reason to keep a job from starting
            job = ClusterJobStore.of(caller.settings).find(step.id) if step.state != "finished" else None
            if not job or not job.restored_from:
                continue
            if step not in record.running:
                CheckpointMoves(step.id, [step.folder], job.command, ROOT, of_account(record.uid)).put_back()


def _run_restorer(caller: CallingTask, seconds_left: int) -> None:
    command = python_module(_RESTORER, caller.step.job, caller.step.step, caller.peer.uid, seconds_left)
    environment = {**os.environ, **caller.settings.to_environment()}
    try:
        HelperProcess("restorer", command, stdio=(NULL, INHERIT, INHERIT), env=environment).finish()
        runtime.sleep(2 * caller.poll_seconds)  # until the answers that were read before its end are gone
    finally:
        _restoring.discard(caller.daemon)
