"""Answers a task that waits after a requeue: whether it starts from the top, or is being restored.

Slurm runs a requeued job's batch script again, as a new attempt. Our wrapper cw-task holds back a task and
repeats its question until the answer is final (docs/internals/slurm.md).

- The batch script starts at once, unless it was saved itself. It is told which of its steps may resume.
- For a step, rank 0 looks for a matching saved step, and starts a process that restores it (`restorer.py`).
  If that step ran in Apptainer, the tasks start, and a wrapper in the container asks in their place.
  All tasks follow the outcome in the job's record, `record.starts[step]`. It is `waiting` or `restoring`, and
  in the end `resumed`, `anew` (start from the top) or `failed`.

A job of `sbatch --snapshot-from` asks at its first start too, and fails in place of `anew` (`on_request.py`).
The steps of a gang first wait for each other, and are one step from then on (`gang_start.py`).
"""

from __future__ import annotations

import logging
import re
from functools import partial

from cw_snapshot.coordinator.config import node_lists
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.node.jobs.job_output import tell_job
from cw_snapshot.coordinator.node.programs import run_program
from cw_snapshot.coordinator.protocol.lifecycle.outcomes import OutcomeCause
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJobStore
from cw_snapshot.coordinator.records.jobs.standbys import process_key
from cw_snapshot.coordinator.records.protection_switch import WHY_STARTED_ANEW, read_switch
from cw_snapshot.coordinator.records.slurm import local_tasks
from cw_snapshot.coordinator.records.slurm.documents import restore_hold
from cw_snapshot.coordinator.records.slurm.job_record import (
    SlurmJobRecord,
    container_digests,
    step_digests,
)
from cw_snapshot.coordinator.records.slurm.record_parts import ProtectedStep
from cw_snapshot.coordinator.records.slurm.starts_anew import (
    count_starts_anew,
    give_up_saved_work,
    line_for_start,
)
from cw_snapshot.coordinator.records.slurm.step_matching import match_step, other_variables
from cw_snapshot.coordinator.records.store_check import last_check
from cw_snapshot.coordinator.schedulers import slurm_queue
from cw_snapshot.coordinator.schedulers.slurm_queue import SqueueJob
from cw_snapshot.coordinator.slurm.node import containers, finished_jobs, gang_places, gang_start, on_request
from cw_snapshot.coordinator.slurm.node.caller import CallingTask, SingleFlightCache
from cw_snapshot.coordinator.slurm.node.handlers import trees_of_task
from cw_snapshot.coordinator.slurm.node.task_facts import has_no_second_start
from cw_snapshot.coordinator.slurm.node.tasks import submission_of, wrapped_task
from cw_snapshot.coordinator.slurm.rules.attempts import enter_attempt, is_of_another_job, reopened
from cw_snapshot.coordinator.slurm.rules.dated_names import name_missed_later, script_of
from cw_snapshot.coordinator.slurm.rules.notices import requeue
from cw_snapshot.coordinator.slurm.rules.old_trees import end_old_trees
from cw_snapshot.coordinator.slurm.rules.rebuilding import may_be_behind, rebuild_record
from cw_snapshot.coordinator.slurm.rules.steering import requeues_for_other_nodes
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.files.later.moves import CheckpointMoves
from cw_snapshot.snapshot.files.later.rewinds import RewoundFiles
from cw_snapshot.snapshot.files.temporary.locations import environment_of
from cw_snapshot.snapshot.kernel import cgroups
from cw_snapshot.snapshot.kernel.access.credentials import of_account
from cw_snapshot.snapshot.kernel.access.trusted_paths import ROOT
from cw_snapshot.snapshot.runtimes.slurm_tasks import BATCH

_log = logging.getLogger(__name__)
RESTORER = "cw_snapshot.coordinator.slurm.node.restorer"
PREFETCHER = "cw_snapshot.coordinator.slurm.node.prefetcher"
_OLD_TIME = (
    "resumed with the date or time in its first command, so it still writes to the paths of that start"
)
_REBUILD_SECONDS = 60
"""How long a script waits for the repository, if only that can tell whether the job has saved work."""
_STEERING_SECONDS = 20
"""How long it waits while it can't be told whether its nodes can restore the job."""
_LONGEST_LINE = 1500
"""In bytes. A longer answer may be cut, and its command with it."""
_answers = SingleFlightCache[str]()
_restoring: set[int] = set()
"""The steps for which a restorer of this agent runs, each as the pid of its slurmstepd."""


def answer(caller: CallingTask, waited: int) -> str:
    """Return `wait`, `restoring`, `afresh`, `restored [LINE]`, `fail`, `enter CONTAINER [NAME]`,
    `start STEPS LINE`, `start-as NAME STEPS LINE`, or `finished STATUS LINE`.

    STEPS has the numbers of the steps that may resume, between commas, or is `-`. LINE is for the user.

    :param waited: the seconds for which the task has waited.
    :raises CwError: the store or Slurm is away. The task then asks again, until its own time is over.
    """
    # A step's tasks on this node share one answer. Rank 0 has its own, since it also starts the restorer.
    facts = caller.alone.facts
    key = (caller.daemon, facts.rank == 0, facts.container, facts.state == "exited")
    seconds_left = caller.facts.wait_seconds - waited
    word = _answers.get(key, partial(_decide, caller, seconds_left), caller.poll_seconds)
    if caller.facts.container and word.startswith("restored"):
        local_tasks.leave_mark(containers.outer_reaper(caller.peer.pid), local_tasks.ADOPTED)
    return word


def _decide(caller: CallingTask, seconds_left: int) -> str:
    # Look in this order: a restore is in the record before its trees run.
    has_tree = trees_of_task(caller.settings, caller.facts.rank, caller.peer.pid, caller.peer.starttime)
    record = caller.job_record()
    # The cluster's store has lost the restore, and a start from the top would end the restored tree.
    if has_tree and not (record and record.has_restored(caller.step.step)):
        return "restored"

    has_decision = record and record.attempt == caller.facts.restarts and BATCH in record.starts
    if caller.step.step == BATCH and not has_decision:
        return _begin_script(caller, record, seconds_left)
    if record:
        return _follow_start(caller.alone, record, seconds_left)
    return on_request.answer_without_record(caller)


def _begin_script(caller: CallingTask, record: SlurmJobRecord | None, seconds_left: int) -> str:
    """Enter the requeue into the job's record, and tell the batch script which steps may resume."""
    documents = caller.documents
    is_complete = last_check(documents.store).is_recent(runtime.time())
    request = on_request.request_of(caller)
    if record is None and is_complete and not (request or documents.named(str(caller.step.job))):
        return on_request.answer_without_record(caller)
    job = slurm_queue.single_job(caller.step.job)
    if job is None:
        return "wait"
    # This script has outlived its attempt, as when its slurmd has died. Its srun would get the new nodes.
    if job.attempt > caller.facts.restarts:
        return _keep_from_starting(seconds_left)
    if not job.holds_nodes:  # Slurm is about to end the task
        return "wait"
    record = _own_record(caller, record, job)
    if request and not (record and record.inherited):
        record_or_answer = on_request.inherit(caller, job, request, seconds_left)
        if isinstance(record_or_answer, str):
            return record_or_answer
        record = record_or_answer
    if may_be_behind(record, job) and not is_complete:
        try:
            record = rebuild_record(caller.settings, documents, job) or record
        except (CwError, TimeoutError) as error:
            _log.info("Slurm job %s may have snapshots that its record lacks: %s", job.name, error)
            if caller.facts.wait_seconds - seconds_left < min(_REBUILD_SECONDS, caller.facts.wait_seconds):
                return "wait"
    if record is None:
        return on_request.answer_without_record(caller)

    # The record lacks that if the runner has made it after a loss of the store.
    if has_no_second_start(environment_of(caller.peer.pid)):
        record = documents.change_if_needed(record, lambda stored: setattr(stored, "resumes_or_fails", True))
    if record.attempt < job.attempt:
        record = enter_attempt(caller.settings, documents, record, job)
    return _begin_attempt(caller, record, job, seconds_left)


def _own_record(caller: CallingTask, record: SlurmJobRecord | None, job: SqueueJob) -> SlurmJobRecord | None:
    if record and not is_of_another_job(record, job):
        return record
    return reopened(caller.documents, job) if job.attempt else None


def _begin_attempt(caller: CallingTask, record: SlurmJobRecord, job: SqueueJob, seconds_left: int) -> str:
    documents = caller.documents
    finished = finished_jobs.answer_if_finished(caller, record, job)
    finished = finished or on_request.refuse_script(caller, record, job)
    if finished:
        return finished
    may_wait = caller.facts.wait_seconds - seconds_left < min(_STEERING_SECONDS, seconds_left)
    if requeues_for_other_nodes(caller.settings, documents, record, job, may_wait=may_wait):
        return "wait"
    record = documents.change_if_needed(record, lambda stored: setattr(stored, "has_begun", True))
    _clear_the_way(caller, record)
    caller.peer.confirm()  # that may wait for a dead node, and a script that is gone can't be told anything
    numbers = record.waiting_numbers
    # A saved script is restored at once, unless its container is what was saved.
    if any(saved.step != BATCH or saved.container for saved in record.resumable[:1]):
        _start_prefetcher(caller, record)
    if BATCH in numbers or BATCH in record.starts:
        return _follow_start(caller, record, seconds_left)
    steps = f",{','.join(numbers)}," if numbers else "-"
    return on_request.start_script(record, steps) or _start(caller, record, steps)


def _clear_the_way(caller: CallingTask, record: SlurmJobRecord) -> None:
    """End what still runs of earlier attempts, and undo what a resume that has failed had set aside."""
    saved = [step for step in record.resumable if not record.has_restored(step.step)]
    end_old_trees(caller.settings, [*saved, *record.ruled_out])
    # Such a checkpoint wins over the older snapshot.
    _put_back_checkpoints(caller, record, [step for step in saved if step.is_falling_back])


def _follow_start(caller: CallingTask, record: SlurmJobRecord, seconds_left: int) -> str:
    """Answer from the step's recorded outcome. While there is none, rank 0 keeps a restorer running."""
    step = caller.step.step
    if _has_outlived_attempt(caller, record):
        return _keep_from_starting(seconds_left)
    if caller.facts.rank == 0 and record.start_key(step) not in record.starts:
        record = _match_with_saved(caller, record)
    record = _check_dates(caller, record)
    saved = record.awaited_container(step)
    if saved and not caller.facts.container:
        name = on_request.first_name(record) if step == BATCH else ""
        return f"enter {saved.container} {name}".rstrip()
    record = _check_container(caller, record)
    record = gang_start.gather(caller, record, seconds_left)
    word = gang_start.word_until_gathered(caller, record, seconds_left)
    return word or _follow_outcome(gang_start.as_one_step(caller, record), record, seconds_left)


def _follow_outcome(caller: CallingTask, record: SlurmJobRecord, seconds_left: int) -> str:
    step = caller.step.step
    documents = caller.documents
    if step in record.starts:
        if record.starts[step].gathered_at:
            seconds_left = round(caller.facts.wait_seconds - runtime.time() + record.starts[step].gathered_at)
        seconds_left += round(record.starts[step].upgrade_seconds)
    has_restorer = documents.store.holder(restore_hold(record.number, step)) is not None
    if not has_restorer:
        record = _check_wait(caller, record, seconds_left)

    start = record.starts.get(step)
    if start and start.outcome == "resumed":
        return f"restored {_line_for_restore(record, step)}".rstrip()
    if start and start.outcome == "failed":
        return "fail"
    if start and start.outcome == "anew":
        return on_request.refuse_step(caller, record, seconds_left) or _start_or_requeue(caller, record)

    needs_restorer = not has_restorer and caller.daemon not in _restoring
    if caller.facts.rank == 0 and needs_restorer:
        _restoring.add(caller.daemon)
        runtime.start_thread(_run_restorer, caller, seconds_left, name="restorer")
    # A gang's first members have used up their own time.
    return "restoring" if has_restorer or caller.unplaced else "wait"


def _line_for_restore(record: SlurmJobRecord, step: str) -> str:
    if step == BATCH and record.inherited and not record.attempt:
        is_script = not any(saved.container for saved in record.resumed_steps.values())
        return (
            f"resumed {record.inherited.snapshot}" + ". The batch script goes on as it was then" * is_script
        )
    return _OLD_TIME if record.starts[step].has_old_time else ""


def _match_with_saved(caller: CallingTask, record: SlurmJobRecord) -> SlurmJobRecord:
    """Compare a step with the saved ones, and enter it in `starts`. Rank 0's first question does this."""
    step = caller.step.step
    task = wrapped_task(caller.peer.pid)
    if not task:
        return record
    digests = step_digests(step, task["folder"], task["command"], node_lists.parse(record.nodes))
    return caller.documents.change(
        record,
        lambda stored: match_step(
            stored, step, task["size"], digests, task["variables"], task["each_variable"]
        ),
    )


def _has_outlived_attempt(caller: CallingTask, record: SlurmJobRecord) -> bool:
    """Return whether a task's attempt has ended, as when its slurmd has died, and saved work is at stake."""
    if not record.resumable:
        return False
    attempt = caller.facts.restarts
    if caller.step.step != BATCH:
        count = environment_of(caller.peer.pid).get("SLURM_RESTART_COUNT", "")
        attempt = int(count) if re.fullmatch("[0-9]{1,9}", count) else record.attempt
    return attempt < record.attempt or (attempt == record.attempt and record.is_over)


def _keep_from_starting(seconds_left: int) -> str:
    """Answer a task that has outlived its attempt. Usually Slurm's signal comes before its time is over."""
    return "wait" if seconds_left >= 0 else "fail"


def _check_wait(caller: CallingTask, record: SlurmJobRecord, seconds_left: int) -> SlurmJobRecord:
    """Decide that a step without a restorer starts from the top, if it is not to wait for one any more."""
    if seconds_left < 0:
        why = "the agent on the node of its first task does not work"
        cause = OutcomeCause.NOT_RESUMED_IN_TIME
    elif read_switch(caller.documents.store).is_off:
        why = WHY_STARTED_ANEW
        cause = OutcomeCause.CHANGED
    else:
        return record
    return caller.documents.change(record, lambda stored: stored.start_anew(caller.step.step, why, cause))


def _check_dates(caller: CallingTask, record: SlurmJobRecord) -> SlurmJobRecord:
    """Decide that the step starts from the top, if its script would not find what it writes when resumed."""
    step = caller.step.step
    # A resumed script keeps its own variables. And rank 0 decides, before it starts the restorer.
    if step == BATCH or caller.facts.rank or caller.daemon in _restoring:
        return record
    start = record.starts.get(step)
    saved = record.awaited(step)
    is_open = start and start.outcome == "waiting" and not start.has_arrived
    task = wrapped_task(caller.peer.pid) if is_open else None
    if not (start and saved and task):
        return record
    environment = environment_of(caller.peer.pid)
    has_old_date = start.has_old_time or saved.dates != task["dates"]
    # The digest of the variables leaves out those that are named like TMPDIR.
    may_have_old_name = saved.variables != task["variables"] or any("TMP" in name for name in environment)
    script = script_of(record.number) if has_old_date or may_have_old_name else ""
    name, what = name_missed_later(script, environment, has_old_date=has_old_date)
    if not name:
        return record
    why = f"the script uses ${name} after step {step}, and that has another {what} than before the requeue"
    return caller.documents.change(record, lambda stored: stored.start_anew(step, why, OutcomeCause.CHANGED))


def _check_container(caller: CallingTask, record: SlurmJobRecord) -> SlurmJobRecord:
    """Decide that the step starts from the top, if its waiting container is not the saved one."""
    step = caller.step.step
    saved = record.awaited_container(step)
    if saved is None:
        return record
    # An earlier container was adopted in its place, as when a loop skips its finished rounds.
    if saved.state != "unfinished":
        return caller.documents.change(record, lambda stored: stored.start_anew(step, ""))
    task = wrapped_task(caller.peer.pid) if caller.facts.rank == 0 else None
    nodes = node_lists.parse(record.nodes)
    if task is None:
        return record
    difference = ""
    if not saved.has_container_command(container_digests(task["folder"], task["command"], nodes)):
        difference = "has another command or folder"
    elif step == BATCH and record.inherited:  # only a new job can have another script
        difference = other_variables(record, saved, task["each_variable"])
    if not difference:
        return record
    before = "at its snapshot" if record.inherited else "before the requeue"
    why = f"container {saved.container} of step {step} {difference} than {before}"
    return caller.documents.change(record, lambda stored: stored.start_anew(step, why, OutcomeCause.CHANGED))


def _start_or_requeue(caller: CallingTask, record: SlurmJobRecord) -> str:
    """Answer a task that is not resumed. What a failed restore has overwritten of a container's image can't
    be brought back, nor can the servers that it has killed. The job then starts from the top in its next
    attempt.
    """
    step = caller.step.step
    if not record.needs_new_attempt(step):
        return _start(caller, record, "-")
    job = slurm_queue.single_job(caller.step.job) if caller.facts.rank == 0 else None
    if job and job.runs and job.attempt == record.attempt:
        _log.info("Slurm job %s is requeued, since its failed restore has changed its tasks", job.name)
        requeue(caller.documents, record, job)
    return "wait"


def _start(caller: CallingTask, record: SlurmJobRecord, steps: str) -> str:
    """Return the answer `start`. If that gives up saved work, also put back checkpoints."""
    stored = give_up_saved_work(caller.documents, record, caller.step.step)
    if stored.attempt != record.attempt:
        return "wait"
    gang_places.forget(caller.settings, caller.daemon)
    # Each member's first task would write it.
    line = "" if caller.unplaced and caller.facts.rank else line_for_start(stored, caller.step.step)
    if not line:
        return f"start {steps}"
    _log.info("Slurm step %s: %s", caller.step, line)
    _put_back(caller, stored)
    if caller.facts.rank == 0:
        count_starts_anew(caller.documents.store, stored)
    whole_line = line_for_start(stored, caller.step.step, submission_of(record.number))
    return f"start {steps} {whole_line if len(whole_line.encode()) <= _LONGEST_LINE else line}"


def _put_back(caller: CallingTask, record: SlurmJobRecord) -> None:
    """Put back the checkpoints that a restore has set aside, since the job will look for its newest, and
    the files that go with them.
    """
    task = process_key(caller.peer.pid, caller.peer.starttime)
    for step in record.steps:
        if step.state == "abandoned" and step.attempt < record.attempt:
            for folder in dict.fromkeys(single.folder for single in step.singles):
                with dropping(OSError, CwError):
                    tell_job(RewoundFiles(step.id, folder, ROOT, of_account(record.uid)).give_back(), task)
    running = record.running
    unfinished = [step for step in record.steps if step.state != "finished" and step not in running]
    _put_back_checkpoints(caller, record, unfinished)


def _put_back_checkpoints(caller: CallingTask, record: SlurmJobRecord, steps: list[ProtectedStep]) -> None:
    for step in steps:
        with dropping(OSError, CwError):  # no reason to keep a job from starting
            job = ClusterJobStore.of(caller.settings).find(step.id)
            if job and job.restored_from:
                folders = [single.folder for single in step.singles]
                moves = CheckpointMoves(step.id, folders, job.command, ROOT, of_account(record.uid))
                tell_job(moves.put_back(), process_key(caller.peer.pid, caller.peer.starttime))


def _start_prefetcher(caller: CallingTask, record: SlurmJobRecord) -> None:
    def run() -> None:
        with dropping(OSError):
            memory_bytes = min(group.limit for group in cgroups.memory_of([caller.peer.pid]))
            run_program(
                PREFETCHER, [record.number, record.uid, record.attempt, memory_bytes], caller.settings
            )

    runtime.start_thread(run, name="prefetcher")


def _run_restorer(caller: CallingTask, seconds_left: int) -> None:
    arguments = [caller.step.job, caller.step.step, caller.peer.uid, seconds_left]
    try:
        run_program(RESTORER, arguments, caller.settings)
        runtime.sleep(2 * caller.poll_seconds)  # until the answers that were read before its end are gone
    finally:
        _restoring.discard(caller.daemon)
