"""Decides whether a task that has exited hides that from Slurm for now. In any doubt it does not.

A batch script goes on when its step exits, and the job then ends for good. So while the job is to be
requeued, our wrapper cw-task withholds the exit. The requeue's SIGTERM ends that wait. A job is requeued

- after a notice, by its saver;
- from here, if it has failed after it was resumed, and deserves an older snapshot or the top (`OwnFailure`);
- from here, if Slurm has given it a dead node, on which its saved step could not be launched;
- by `on_fault.py`, if it has failed with a faulty node;
- by `on_harm.py`, if a take has ended it.
"""

from __future__ import annotations

import logging
import os
from functools import partial

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.slurm_steps import survey_steps
from cw_snapshot.coordinator.config import node_lists
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.node.jobs.job_output import write_to_stderr
from cw_snapshot.coordinator.protocol.lifecycle.start import OwnFailure, is_own_exit, tries_older_snapshot
from cw_snapshot.coordinator.records.directory import BusyError
from cw_snapshot.coordinator.records.slurm.fleet_rules import seconds_until_down
from cw_snapshot.coordinator.records.slurm.job_record import SlurmJobRecord
from cw_snapshot.coordinator.records.slurm.record_parts import ProtectedStep, RequeueCause
from cw_snapshot.coordinator.records.slurm.starts_anew import give_up_at_end
from cw_snapshot.coordinator.records.slurm.step_matching import passed_by
from cw_snapshot.coordinator.records.slurm.step_reports import ReportedSteps
from cw_snapshot.coordinator.schedulers import slurm_preemption, slurm_queue
from cw_snapshot.coordinator.slurm.node.caller import CallingTask, SingleFlightCache
from cw_snapshot.coordinator.slurm.node.on_fault import withholds_for_fault
from cw_snapshot.coordinator.slurm.node.on_harm import withholds_for_harm
from cw_snapshot.coordinator.slurm.node.saver_start import keep_saver
from cw_snapshot.coordinator.slurm.rules.notices import requeue
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.files.temporary.locations import environment_of
from cw_snapshot.snapshot.runtimes.slurm_tasks import BATCH

_log = logging.getLogger(__name__)
OVERTIME_SECONDS = 60
"""Slurm ends a job up to half a minute after its deadline. If it has not by now, it has changed its mind."""
_verdicts = SingleFlightCache[bool]()
_records = SingleFlightCache[SlurmJobRecord | None]()


def must_withhold(caller: CallingTask, wait_status: int) -> bool:
    # Slurm's SIGTERM for a batch script is the job's end. No second one would end the wait.
    if caller.step.step == BATCH and caller.facts.state == "terminating" and not _has_had_notice(caller):
        return False
    exit_code = os.waitstatus_to_exitcode(wait_status)
    has_failed = caller.facts.state != "terminating" and is_own_exit(exit_code)
    if wait_status and _may_be_harmed(caller):
        return True
    key = (caller.daemon, caller.facts.rank == 0, has_failed)
    return _verdicts.get(key, partial(_decide, caller, has_failed=has_failed), caller.poll_seconds)


def _has_had_notice(caller: CallingTask) -> bool:
    record = caller.job_record() if caller.facts.own_signal else None
    return record is not None and record.has_script_signal


def note_passed_work(caller: CallingTask) -> None:
    """If this exit ends a requeued job, give up the saved work that it has passed by, and tell its owner."""
    if caller.step.step != BATCH or not caller.facts.restarts or caller.facts.state == "terminating":
        return
    with dropping(OSError, CwError):  # the runner counts it then
        record = caller.job_record()
        if not (record and record.attempt == caller.facts.restarts and passed_by(record)):
            return
        # A script also exits if its step has died of the SIGTERM of a preemption or a requeue.
        job = slurm_queue.single_job(record.number)
        if job and job.runs and job.attempt == record.attempt and not job.preempted:
            _, line = give_up_at_end(caller.documents, record)
            if line:
                write_to_stderr(caller.peer.pid, caller.peer.starttime, [f"cw-snapshot: {line}\n".encode()])


def _may_be_harmed(caller: CallingTask) -> bool:
    # Each task has a mark of its own, so they share only the record.
    record = _records.get(caller.daemon, caller.job_record, caller.poll_seconds) if caller.facts.gpu else None
    return record is not None and not record.saves and withholds_for_harm(caller, record)


def _decide(caller: CallingTask, *, has_failed: bool) -> bool:
    record = caller.job_record()
    if record is None:
        return False
    # A script that has started while we were away, or that has outlived its attempt.
    if caller.step.step == BATCH and record.attempt != caller.facts.restarts:
        return False
    if awaits_requeue(record, caller.step.step, runtime.time()):
        keep_saver(caller, record, caller.documents)
        return True
    if has_failed and withholds_for_fault(caller, record):
        return True
    # The job that has a notice is about to end in any case, and its failure may be its handler's.
    # A script without steps has had no signal yet.
    if record.saves.keys() - {BATCH} or record.own_failure == "stands":
        return False
    if has_failed and caller.step.step == BATCH and _requeues_after_failed_launch(caller, record):
        return True
    if not record.own_failure and not (has_failed and _may_start_anew(caller, record)):
        return False
    try:
        # All ranks may fail at once, and only one is to ask all nodes.
        with caller.documents.store.hold(f"slurm/failures/{record.number}"):
            return _requeue_to_start_anew(caller)
    except BusyError:
        return True


def awaits_requeue(record: SlurmJobRecord, step: str, now: float) -> bool:
    """Return whether the job is to be requeued for this step, or that is not decided yet."""
    if record.save == "failed" or record.is_left_to_job:
        return False
    # A script's trap may exit while its steps are saved, and that would end the job.
    stands_for_all = step == BATCH and record.has_script_signal
    numbers = [number for number in record.saves if stands_for_all or number == step]
    # A step that has finished by itself lets its script go on.
    saves = [record.saves[number] for number in numbers if record.running_step(number)]
    return any(now < save.state.notice.deadline + OVERTIME_SECONDS for save in saves)


def _requeues_after_failed_launch(caller: CallingTask, record: SlurmJobRecord) -> bool:
    """Requeue a job whose script has failed while its saved step waited for the tasks of a lost node.

    Slurm allocates a dead node until it notices the death, and srun then fails. That says nothing about the
    job. Each such attempt counts as an interrupted restore, so their number is bounded.
    """
    if record.running or not any(start.id and start.outcome == "waiting" for start in record.starts.values()):
        return False
    job = slurm_queue.single_job(record.number)
    if job is None or not job.may_requeue:
        return False
    if job.attempt != record.attempt:  # the script has asked before
        return True
    unnoticed_since = record.started - seconds_until_down(caller.documents.fleet())
    reports = ReportedSteps.read(caller.documents.store, runtime.time(), job.nodes)
    has_rebooted = reports.has_new_agent(set(job.nodes) - {job.batch_host}, unnoticed_since)
    if not (job.runs and (has_rebooted or _has_lost_node(caller, record))):
        return False
    _log.info("Slurm job %s is requeued, since its saved step could not start on a lost node", job.name)
    record = caller.documents.change(record, lambda stored: stored.note_cause(RequeueCause.NODE_FAILURE))
    requeue(caller.documents, record, job)
    return True


def _may_start_anew(caller: CallingTask, record: SlurmJobRecord) -> bool:
    """Return whether the failed task deserves a start from the top, as far as its own node can tell."""
    # It may have given up on a server that waits for its gang, or that was killed for its restore.
    awaited = (record.saved_for(key) for key, start in record.starts.items() if start.outcome != "anew")
    gangs = [step for step in awaited if step and step.members and step in record.resumable]
    if caller.step.step == BATCH and any(_would_have_restarted(caller, gang) for gang in gangs):
        return True
    # A script may fail for any step that was resumed, also after that has finished.
    return any(
        OwnFailure(_is_on_trial(caller, record, number), _would_have_restarted(caller, step)).starts_anew
        for number, step in record.resumed_steps.items()
        if caller.step.step in (number, BATCH)
    )


def _would_have_restarted(caller: CallingTask, step: ProtectedStep) -> bool:
    if step.would_have_restarted is not None:
        return step.would_have_restarted
    job = slurm_queue.single_job(caller.step.job)
    terms = job and slurm_preemption.terms_of(job)
    return bool(terms and terms.restarts)


def _is_on_trial(caller: CallingTask, record: SlurmJobRecord, number: str) -> bool:
    start = record.starts[number]
    if start.outcome == "restoring" or runtime.time() <= start.trial_end:
        return True
    # What a task knows of its old allocation stays wrong, however late it first uses that.
    if record.resumed_steps[number].may_miss_peer:
        return True
    if number != caller.step.step:
        return False
    if number == BATCH:  # it may have given a step the old node's name, as in a file
        return record.has_left_resumed_script
    return any(name.startswith("PMIX_SERVER_URI") for name in environment_of(caller.peer.pid))  # MPI_Init


def _has_lost_node(caller: CallingTask, record: SlurmJobRecord) -> bool:
    """Ask the agents, since Slurm notices a node's death only after minutes.

    A node may be back by now. It then lacks the batch script, or has a new agent and no task of the step.
    """
    assert caller.settings.cluster is not None
    name = str(caller.step)
    script_name = f"{record.number}.{BATCH}"
    nodes = node_lists.parse(record.nodes)
    questions = dict.fromkeys([name, script_name], (record.uid, nodes))
    surveys = survey_steps(Cluster.load(caller.settings.cluster), questions)
    survey = surveys[name]
    if survey.silent:
        return any(node not in survey.other_versions for node in survey.silent)
    if name == script_name:  # it is here, although a survey leaves out a script that has just exited
        return False
    script = surveys[script_name]
    if not (script.tasks or script.reason):
        return True
    vacant = [] if survey.is_complete else [node for node in nodes if node not in survey.nodes]
    reports = ReportedSteps.read(caller.documents.store, runtime.time(), vacant)
    return reports.has_new_agent(vacant, record.started)


def _note_failure(number: str, record: SlurmJobRecord, *, is_own: bool) -> None:
    record.own_failure = "starts-anew" if is_own else "stands"
    step = record.resumed_steps.get(number)
    if is_own and step:
        start = record.starts[number]
        seconds = runtime.time() - start.resumed_at if start.outcome == "resumed" else 0
        if start.snapshot and tries_older_snapshot(seconds, has_fallen_back=step.is_falling_back):
            start.falls_back = True
            record.note_cause(RequeueCause.SAVED)


def _requeue_to_start_anew(caller: CallingTask) -> bool:
    """Decide on the failure, unless another task has. Return whether the job is requeued."""
    record = caller.job_record()
    job = slurm_queue.single_job(caller.step.job)
    if record is None or job is None:
        return False
    if not record.own_failure and job.preempted and job.runs and job.attempt == record.attempt:
        # A handler may have failed the step. The next attempt resumes, and shows whether it fails by itself.
        record = caller.documents.change(record, lambda stored: stored.note_preemption(job.preempted))
        requeue(caller.documents, record, job)
        return True
    if not record.own_failure:
        is_own = job.runs and not _has_lost_node(caller, record)
        record = caller.documents.change(record, partial(_note_failure, caller.step.step, is_own=is_own))
        verdict = record.own_failure
        _log.info("Slurm step %s has failed after its resume; the verdict is: %s", caller.step, verdict)
    if record.own_failure != "starts-anew":
        return False
    if job.runs and job.attempt == record.attempt:
        requeue(caller.documents, record, job)
    return True
