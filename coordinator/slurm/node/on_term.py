"""Decides whether a task holds back a SIGTERM, or its job's own signal. In any doubt it does not.

Our wrapper cw-task gets the signal first, and asks the agent again and again. It is a notice if the job is
preempted, or if it is the job's own and the time limit is near. It then waits while this node saves the step;
`protocol/lifecycle/notice.py` says for how long. A batch script's notice waits for all its steps.
The SIGTERM of a requeue waits for the rescue of ranks that have the same-step hook (`same_step.py`).

The tasks of a step on this node share their answers, which are cached by the pid of the step's slurmstepd
(`caller.daemon`).
"""

from __future__ import annotations

import logging
import math
import signal
from dataclasses import replace
from functools import partial

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.policy.jobs.documents import cluster_documents
from cw_snapshot.coordinator.policy.jobs.state import read_stats
from cw_snapshot.coordinator.protocol.lifecycle.notice import (
    BEGINS_WITHIN,
    SaveCost,
    SaveStage,
    SaveState,
    StopNotice,
    fits,
    holds_signal,
)
from cw_snapshot.coordinator.protocol.lifecycle.outcomes import JobOutcome, OutcomeCause
from cw_snapshot.coordinator.protocol.lifecycle.protection import NoticeTerms
from cw_snapshot.coordinator.records.outcome_log import CountedOutcome, count_outcome
from cw_snapshot.coordinator.records.protection_switch import read_switch
from cw_snapshot.coordinator.records.slurm import gangs
from cw_snapshot.coordinator.records.slurm.fleet_rules import FleetDocument, FleetRule, rule_for
from cw_snapshot.coordinator.records.slurm.job_record import SlurmJobRecord
from cw_snapshot.coordinator.records.slurm.local_tasks import AFRESH
from cw_snapshot.coordinator.records.slurm.record_parts import RequeueCause
from cw_snapshot.coordinator.records.slurm.saves import change_save
from cw_snapshot.coordinator.records.store.interface import ClusterStoreUnreachableError
from cw_snapshot.coordinator.schedulers import slurm_preemption, slurm_queue
from cw_snapshot.coordinator.schedulers.slurm_client import SlurmRefusedError
from cw_snapshot.coordinator.schedulers.slurm_queue import SqueueJob
from cw_snapshot.coordinator.slurm.node.caller import CallingTask, SingleFlightCache
from cw_snapshot.coordinator.slurm.node.finished_jobs import note_mark
from cw_snapshot.coordinator.slurm.node.handlers import has_handler, sessions_of
from cw_snapshot.coordinator.slurm.node.on_exit import OVERTIME_SECONDS
from cw_snapshot.coordinator.slurm.node.same_step import seconds_to_hold
from cw_snapshot.coordinator.slurm.node.saver_start import has_saver, keep_saver
from cw_snapshot.coordinator.slurm.node.task_facts import has_no_second_start
from cw_snapshot.coordinator.slurm.rules.notices import (
    announces_limit,
    ask_for_saves,
    limit_notice,
    preemption_notice,
    requeue,
)
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.files.temporary.locations import environment_of
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.runtimes.slurm_tasks import BATCH, SlurmStepId

_log = logging.getLogger(__name__)
_FIRST_RANKS_SECONDS = 3
"""For so long after a preemption, only rank 0 records it. Thousands of nodes would compete for one key."""
_NO_GRACE_SECONDS = 3
_LAST_QUESTIONS_SECONDS = 2
"""A task that holds its signal asks a few times within so long."""
_jobs = SingleFlightCache[SqueueJob | None]()
_terms = SingleFlightCache[NoticeTerms | None]()
_states = SingleFlightCache[list[SaveState]]()
_warnings = SingleFlightCache[float]()
"""When this node has first seen a step's own signal before the time limit. Slurm does not tell that."""


def answer(caller: CallingTask, *, is_term: bool = True) -> str:
    """Return `hold [SECONDS]` or `pass [SECONDS]`; `plain` for a job's own signal that is no notice.

    The seconds bind the wrapper even if this agent dies or hangs. It holds the signal at most so long, or it
    withholds the exit of a saved task so long. Wrappers of release c2abaf65 get only the word.
    """
    # Ask Slurm directly: waiting for the policy runner's next poll would delay every `scancel`.
    # What it has said at a notice does not explain the SIGTERM that follows.
    job_key = (caller.daemon, caller.facts.state == "terminating")
    job = _jobs.get(job_key, partial(slurm_queue.single_job, caller.step.job), caller.poll_seconds)
    if job is None:
        return "pass"
    own = caller.facts.own_signal
    if own and is_term and own.number != signal.SIGTERM:
        own = None
    is_warned = bool(own and announces_limit(own, job, runtime.time()))
    if not (job.preempted or is_warned):
        with dropping(ClusterStoreUnreachableError):  # the runner judges the requeue too
            _note_requeue(caller, job)
            rescue_seconds = seconds_to_hold(caller, job) if is_term else 0
            if rescue_seconds:
                return f"hold {rescue_seconds:.2f}"
        return "pass" if is_term or not job.holds_nodes else "plain"
    # Slurm need not be asked at each repeated question: cw-task delivers a second SIGTERM without asking us.
    _jobs.keep(job_key, BEGINS_WITHIN)
    # Rank 0 has its own answer, since it also starts the saver.
    key = (job_key, caller.facts.rank == 0)
    is_scripts_notice = own and caller.step.step == BATCH and job.runs
    find_states = _states_of_steps if is_scripts_notice else _states_of_own_step
    return _word_for(caller, job, _states.get(key, partial(find_states, caller, job), caller.poll_seconds))


def _word_for(caller: CallingTask, job: SqueueJob, states: list[SaveState]) -> str:
    """Return the answer to a notice, given the saves for which it waits."""
    now = runtime.time()

    def until(word: str, moment: float) -> str:
        return f"{word} {max(0.0, moment - now):.2f}" if caller.facts.withholds_exit else word

    if any(holds_signal(state, now) for state in states):
        return until("hold", max(state.notice.holds_until for state in states))
    ended = [state.at_time(now) for state in states]
    why = "; ".join(f"its save is {state.stage} {state.cause}".rstrip() for state in ended)
    _log.info(
        "Slurm step %s is %s, and task %d gets its signal: %s",
        caller.step,
        "preempted" if job.preempted else "near its time limit",
        caller.facts.rank,
        why or "it has no save of its own",
    )
    deadlines = [state.notice.deadline for state in states if state.is_saved]
    awaits_requeue = deadlines and (job.preempted or caller.facts.choice == "continue")
    return until("pass", max(deadlines) + OVERTIME_SECONDS) if awaits_requeue else "pass"


def _states_of_own_step(caller: CallingTask, job: SqueueJob) -> list[SaveState]:
    state = _state_of_save(caller, job)
    return [state] if state else []


def _states_of_steps(caller: CallingTask, job: SqueueJob) -> list[SaveState]:
    """Return the saves for which a batch script's own signal waits. Slurm has told no step, so the script
    does for each what its rank 0 would.
    """
    record = _note_preemption(caller, job) if job.preempted else _current_record(caller, job)
    # A SIGTERM may also be the one with which we have Slurm requeue the job.
    if record is None or record.save not in ("", "saving"):
        return _states_of_own_step(caller, job)
    if not record.running:
        if job.preempted and record.resumable and caller.facts.state != "waiting":
            _requeue_before_restore(caller, record, job)  # its trap could end the job for good
        return _states_of_own_step(caller, job)
    caller.documents.change_if_needed(record, lambda stored: setattr(stored, "has_script_signal", True))
    first_ranks = [replace(caller, step=SlurmStepId(job.number, step.step)) for step in record.running]
    return [state for first_rank in first_ranks for state in _states_of_own_step(first_rank, job)]


def _note_requeue(caller: CallingTask, job: SqueueJob) -> None:
    """Record why Slurm has requeued the job, if it has. A live node that was set DOWN may be back in service
    before the runner's next look, and nothing then tells of its failure.
    """
    if job.holds_nodes or not job.attempt:
        return
    # Slurm keeps a job COMPLETING until its tasks have ended, except for those on a node that is down.
    is_node_given_up = job.waits and procfs.is_running(caller.peer.pid, caller.peer.starttime)
    record = caller.job_record() if is_node_given_up or caller.facts.rank == 0 else None
    if record is None or record.cause.resumes or record.attempt != job.attempt - 1 or not record.unfinished:
        return
    if is_node_given_up or slurm_queue.names_failed_node(job):
        cause = RequeueCause.NODE_FAILURE
    else:
        cause = slurm_queue.cause_of_requeue(record, job)
    caller.documents.change(record, lambda stored: stored.note_cause(cause))


def note_unexplained_signal(caller: CallingTask, came_at: float) -> None:
    """Take a SIGTERM for a notice if Slurm has not told why it came.

    Slurm forgets a preemption, and a node that was down for a moment, before it may answer again. The requeue
    would then count as the owner's, and cost the saved work (P18). A handler may also submit a successor
    before anybody has asked for a save, and our requeue would then run the job twice (P10).
    """
    is_first = caller.facts.rank == 0
    sessions = sessions_of(caller.settings, 0, caller.peer.pid, caller.peer.starttime) if is_first else []

    def note(stored: SlurmJobRecord) -> None:
        if stored.running_step(caller.step.step) is None:
            return
        # All tasks of the step may come here at once, and only the first is to write.
        if not stored.cause.resumes:
            stored.note_preemption(came_at)
        if sessions:
            stored.note_sessions(caller.step.step, sessions)

    record = caller.job_record()
    if record:
        caller.documents.change_if_needed(record, note)


def may_be_saved(
    job: SqueueJob, record: SlurmJobRecord | None, step: str, *, may_return: bool = False
) -> bool:
    """Return False if a preempted job's step is known not to be protected, or has no grace time left.

    :param may_return: we would let Slurm requeue it, although it may not yet.
    """
    reason = record.reasons.get(step) if record else None
    # These reasons are not final: the runner checks them again at a preemption.
    has_lasting_obstacle = reason and reason.code not in ("no-agent", "tasks-ended", "too-young")
    return job.runs and (job.may_requeue or may_return) and not has_lasting_obstacle


def _state_of_save(caller: CallingTask, job: SqueueJob) -> SaveState | None:
    """Enter the notice in the job's record, and return the state of the step's save; None without one."""
    record = _note_preemption(caller, job) if job.preempted else _current_record(caller, job)
    may_return = has_no_second_start(environment_of(caller.peer.pid))
    if not may_be_saved(job, record, caller.step.step, may_return=may_return):
        return None
    if not job.preempted:
        return _state_at_limit(caller, job, record) if record else None
    return _state_at_preemption(caller, job, record)


def _state_at_preemption(
    caller: CallingTask, job: SqueueJob, record: SlurmJobRecord | None
) -> SaveState | None:
    documents = caller.documents
    step = caller.step.step
    handles_signal = has_handler(caller.settings, caller.facts.rank, caller.peer.pid, caller.peer.starttime)
    notice = preemption_notice(job, has_handler=handles_signal)
    if record and step in record.saves:
        return _follow(caller, record, notice)
    if record and record.save == "failed":
        return None
    fleet = documents.fleet()
    if fleet is None:  # the store has lost the rules, and the runner may yet save or requeue the job
        return _unrecorded_save(caller, job, notice)
    if record and record.save in ("saved", "requeued"):
        return None
    rule = _saving_rule(fleet, job)
    if rule is None:
        return None

    # The runner may yet adopt a step that has just started.
    is_adopted = record and record.running_step(step)
    is_left_to_rank_0 = caller.facts.rank and runtime.time() < job.preempted + _FIRST_RANKS_SECONDS
    if record is None or not is_adopted:
        if record:
            _note_missed_member(caller, record)
        state = _unrecorded_save(caller, job, notice)
        if record and not holds_signal(state, runtime.time() + _LAST_QUESTIONS_SECONDS):
            _requeue_if_waiting(caller, record, job)
        return state
    if is_left_to_rank_0:
        return SaveState(notice)
    terms = None
    with dropping(SlurmRefusedError, TimeoutError):  # the saver asks again
        terms = _terms_in_time(job, notice)
        if terms is None:  # it was only suspended
            return None
    record = ask_for_saves(documents, record, job, [step], rule, terms, has_handler=notice.has_handler)
    return _follow(caller, record, notice)


def _note_missed_member(caller: CallingTask, record: SlurmJobRecord) -> None:
    """The other steps may be saved and requeued before the runner has seen this one. Joining undoes this."""
    step = caller.step.step
    reason = record.reasons.get(step)
    if (
        caller.facts.rank == 0
        and caller.facts.state != "waiting"
        and (not reason or reason.code == "too-young")
    ):
        note = partial(gangs.note_missed_member, number=step, began=runtime.time())
        caller.documents.change_if_needed(record, note)


def _saving_rule(fleet: FleetDocument | None, job: SqueueJob) -> FleetRule | None:
    rule = rule_for(fleet.rules, job.partition, job.account, job.user) if fleet else None
    return rule if rule and rule.mode == "protect" and rule.save else None


def _state_at_limit(caller: CallingTask, job: SqueueJob, record: SlurmJobRecord) -> SaveState | None:
    """A job's own signal before its time limit waits for no step that is not adopted."""
    step = caller.step.step
    warned_at = record.warned_at or _warnings.get(caller.daemon, runtime.time, BEGINS_WITHIN)
    notice = limit_notice(job, warned_at)
    if step not in record.saves:
        rule = _saving_rule(caller.documents.fleet(), job)
        if not (rule and record.running_step(step)) or record.save not in ("", "saving"):
            return None
        if caller.facts.rank and runtime.time() < warned_at + _FIRST_RANKS_SECONDS:
            return SaveState(notice)
        record = ask_for_saves(caller.documents, record, job, [step], rule, None, warned_at=warned_at)
    return _follow(caller, record, notice)


def _requeue_if_waiting(caller: CallingTask, record: SlurmJobRecord, job: SqueueJob) -> None:
    """Requeue a job whose step still waits for its restore, and is about to die of its signal. That could end
    the job for good. The runner does the same, but its next look may come too late, or none may lead.
    """
    is_waiting = caller.facts.state in ("waiting", AFRESH) and record.resumable and not record.running
    if is_waiting and caller.facts.rank == 0:
        _requeue_before_restore(caller, record, job)


def _requeue_before_restore(caller: CallingTask, record: SlurmJobRecord, job: SqueueJob) -> None:
    with dropping(CwError):  # the task asks again
        requeue(caller.documents, record, job)
        _log.info("Slurm job %s: requeued before its restore", job.name)


def _terms_in_time(job: SqueueJob, notice: StopNotice) -> NoticeTerms | None:
    """Ask Slurm for the preemption's terms. The task holds its signal until we answer.

    :raises TimeoutError: the signal has become due meanwhile.
    """
    seconds_left = notice.holds_until - runtime.time()
    request = runtime.in_background(partial(slurm_preemption.terms_of, job))
    # An old notice may be that of a suspension, which only the terms can tell.
    return request.result(seconds_left if seconds_left > 0 else None)


def _unrecorded_save(caller: CallingTask, job: SqueueJob, notice: StopNotice) -> SaveState:
    """Return the state of a save that may yet be asked for. No record corrects its deadline, which is only
    assumed for a job without a time limit, and a handler must keep half of the real grace time.
    """
    if notice.has_handler and not job.ends:
        with dropping(SlurmRefusedError):  # the task asks again
            terms = _terms.get(caller.daemon, partial(slurm_preemption.terms_of, job), caller.poll_seconds)
            _terms.keep(caller.daemon, BEGINS_WITHIN)
            if terms and terms.grace_seconds:
                notice = replace(notice, deadline=notice.at + terms.grace_seconds)
    return SaveState(notice)


def _note_preemption(caller: CallingTask, job: SqueueJob) -> SlurmJobRecord | None:
    """Return the job's record with the preemption in it; None if this attempt has none."""
    record = _current_record(caller, job)
    if record is None:
        return None
    if not record.cause.resumes:
        # Without a grace time, Slurm forgets the preemption before the runner has seen it.
        record = caller.documents.change(record, lambda stored: stored.note_preemption(job.preempted))
    _count_missed_save(caller, record, job)
    note_mark(caller, record, job)
    _release_exit(caller, record, job)
    return record


def _release_exit(caller: CallingTask, record: SlurmJobRecord, job: SqueueJob) -> None:
    """Leave a step to Slurm whose first SIGTERM is that of the job's end, since it has started after the
    notice. No second one would end the wait of its withheld exit. A saved step's requeue must be certain.
    """
    save = record.saves.get(caller.step.step)
    if save is None or job.holds_nodes or caller.step.step == BATCH:
        return
    if not save.state.is_saved or (record.save == "saved" and job.attempt > record.attempt):
        caller.documents.change_if_needed(record, lambda stored: setattr(stored, "save", "failed"))


def _current_record(caller: CallingTask, job: SqueueJob) -> SlurmJobRecord | None:
    record = caller.job_record()
    # A record that was just rebuilt from a snapshot may still show the save of an earlier attempt.
    is_outdated = record and job.runs and record.attempt < job.attempt
    return None if is_outdated else record


def _count_missed_save(caller: CallingTask, record: SlurmJobRecord, job: SqueueJob) -> None:
    """Count a step that Slurm ends before anybody has asked for its save. It had no grace time, or it is a
    batch script, whose preemption nobody has seen in time.
    """
    if job.runs:
        return
    step = record.running_step(caller.step.step)
    now = runtime.time()
    is_missed = step and not (record.save or caller.facts.rank)
    # While protection is off, no save is due.
    if step and is_missed and not read_switch(caller.documents.store).is_off:
        had_grace_time = now > job.preempted + _NO_GRACE_SECONDS
        cause = OutcomeCause.NOT_BEGUN if had_grace_time else OutcomeCause.SHORT_NOTICE
        counted = CountedOutcome(step.id, record.occasion, JobOutcome.NOT_SAVED, cause, now)
        count_outcome(caller.documents.store, counted)


def _follow(caller: CallingTask, record: SlurmJobRecord, notice: StopNotice) -> SaveState | None:
    """Add what this task knows to the recorded save, and keep its saver running."""
    step = caller.step.step
    save = record.saves.get(step)
    if save is None:  # the job was requeued meanwhile
        return None
    # A save before a time limit may be under way, whose deadline is later. Without an end of the job, the
    # recorded deadline is better than ours.
    known = save.state.notice
    deadline = notice.deadline if known.at != notice.at else math.inf
    own_notice = StopNotice(notice.at, deadline, notice.has_handler)
    state = save.state.with_notice(own_notice)
    if state != save.state:
        change_save(caller.documents, record, step, lambda stored: stored.with_notice(own_notice))
    lacks_sessions = not save.sessions or record.has_script_signal
    if caller.facts.rank == 0 and notice.has_handler and lacks_sessions:
        _note_sessions(caller, record)
    keep_saver(caller, record, caller.documents)
    return _begun_for_slow_saver(caller, record, _unless_too_short(caller, record, state))


def _begun_for_slow_saver(caller: CallingTask, record: SlurmJobRecord, state: SaveState) -> SaveState:
    """Record the save as begun if its saver is still starting, so that no rank takes this node for away."""
    step = caller.step.step
    now = runtime.time()
    is_slow = state.stage is SaveStage.ASKED and now > state.notice.at + BEGINS_WITHIN / 2
    if not (is_slow and has_saver(record.number, step)):
        return state
    change_save(caller.documents, record, step, lambda stored: stored.begun(SaveCost(), now))
    return state.begun(SaveCost(), now)


def _unless_too_short(caller: CallingTask, record: SlurmJobRecord, state: SaveState) -> SaveState:
    """Return the save as given up if the job's takes show that it can't fit.

    The saver finds the same, and records it. But it needs time to start, and may die with this agent, while
    a handler may need all of the grace time.
    """
    step = record.running_step(caller.step.step)
    if step is None or state.stage is not SaveStage.ASKED or record.saves[step.step].has_assumed_deadline:
        return state
    with dropping(CwError):
        cost = read_stats(cluster_documents(caller.settings), step.id).save_cost()
        if cost and not fits(state.notice, cost, runtime.time()):
            return state.given_up(OutcomeCause.SHORT_NOTICE)
    return state


def _note_sessions(caller: CallingTask, record: SlurmJobRecord) -> None:
    """Do this before the signal is delivered. The processes may be gone when the requeue is decided."""
    sessions = sessions_of(caller.settings, 0, caller.peer.pid, caller.peer.starttime)
    caller.documents.change_if_needed(record, lambda stored: stored.note_sessions(caller.step.step, sessions))
