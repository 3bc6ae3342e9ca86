"""Requeues a Slurm job once the saves of its steps have ended, or leaves it to Slurm.

Until then, the tasks' wrappers withhold their exits, so that the batch script does not go on. A step's saver
does this, or the policy runner if there is none. Each call may be repeated, and waits for nothing.

Invariant: a requeue cuts no step's grace time short, and does not make a job run twice.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from functools import partial

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.slurm_steps import ANSWER_TIME, StepSurvey, survey_steps
from cw_snapshot.coordinator.config.open_repository import open_repository
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.policy.jobs.documents import cluster_documents
from cw_snapshot.coordinator.policy.jobs.state import read_stats
from cw_snapshot.coordinator.protocol.lifecycle.notice import SaveStage, SaveState, returns
from cw_snapshot.coordinator.protocol.lifecycle.outcomes import JobOutcome, OutcomeCause
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJobStore
from cw_snapshot.coordinator.records.outcome_log import CountedOutcome, count_outcome
from cw_snapshot.coordinator.records.slurm.documents import SlurmDocuments
from cw_snapshot.coordinator.records.slurm.job_record import SlurmJobRecord
from cw_snapshot.coordinator.records.slurm.record_parts import JobMove, RequeueCause, StepSave
from cw_snapshot.coordinator.records.slurm.saves import change_save
from cw_snapshot.coordinator.schedulers import slurm_preemption, slurm_queue
from cw_snapshot.coordinator.schedulers.slurm_preemption import SubmittedJob
from cw_snapshot.coordinator.schedulers.slurm_queue import SqueueJob
from cw_snapshot.coordinator.slurm.rules.notices import learn_terms, preemption_notice
from cw_snapshot.coordinator.slurm.rules.steps import steps_of_job
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.runtimes.slurm_tasks import BATCH
from cw_snapshot.storage.write.known_chunks import previous_commit

_LOOKUP_SECONDS = 20.0
"""For how long an unsaved step's exit is withheld while the repository does not answer."""


class RequeueDecision(Enum):
    WAIT = "wait"
    REQUEUE = "requeue"
    LEAVE = "leave"
    """The job's exits are released, and it fares as it would without us."""


@dataclass(frozen=True, slots=True)
class NoticedStep:
    """A protected step whose save has ended."""

    save: SaveState
    is_restarted: bool
    has_snapshot: bool
    """Whether it has one to fall back on. That is left False if its wrappers can't withhold an exit."""
    has_exited: bool
    """It is True as well if no signal makes the step exit, or its script has left it behind."""
    is_batch: bool = False
    """Whether it is a batch script that gets no signal of its own."""

    @property
    def returns(self) -> bool:
        return returns(self.save, has_snapshot=self.has_snapshot, is_restarted=self.is_restarted)

    @property
    def needs_grace_time(self) -> bool:
        if self.has_exited or self.save.stage is SaveStage.STOPPED:
            return False
        # Slurm signals a batch script only when it ends the job, so the requeue gives it all that it gets.
        return not (self.is_batch and self.save.is_saved)


def after_saves(steps: list[NoticedStep], *, others_need_grace_time: bool, now: float) -> RequeueDecision:
    """Decide on a job whose saves have all ended.

    :param others_need_grace_time: the job is preempted, and a step that is not protected still runs.
    """
    if not any(step.returns for step in steps):
        return RequeueDecision.LEAVE
    is_busy = others_need_grace_time or any(step.needs_grace_time for step in steps)
    if not is_busy:
        return RequeueDecision.REQUEUE
    # With PreemptMode=CANCEL, the end of the grace time would be the end of the saved job.
    is_last_chance = any(step.save.is_saved and now >= step.save.notice.requeues_by for step in steps)
    return RequeueDecision.REQUEUE if is_last_chance else RequeueDecision.WAIT


def _preemption_saves(record: SlurmJobRecord) -> list[StepSave]:
    return [save for save in record.saves.values() if save.reason == OutcomeCause.PREEMPTION]


def _requeues_by(record: SlurmJobRecord, job: SqueueJob) -> float:
    notices = [save.state.notice for save in _preemption_saves(record)]
    return min(notice.requeues_by for notice in notices or [preemption_notice(job, has_handler=False)])


def _is_last_chance(record: SlurmJobRecord, job: SqueueJob) -> bool:
    return bool(job.preempted) and runtime.time() >= _requeues_by(record, job)


def _restarts_at_exit(record: SlurmJobRecord, job: SqueueJob) -> bool | None:
    """Return whether Slurm has marked the job, so that its script's exit requeues it; None if that is
    unknown, and there is no time left to ask.
    """
    if not job.preempted:
        return False
    # The preemption may have come before any save, or during one for another reason.
    known = [save.restarts_at_exit for save in _preemption_saves(record) if save.is_restarted is not None]
    if known:
        return any(known)
    if _is_last_chance(record, job):
        return None
    terms = slurm_preemption.terms_of(job)
    return bool(terms and terms.restarts_at_exit)


def _may_ask_again(save: StepSave) -> bool:
    """Return whether an unsaved step can wait for another lookup. If not, it is left to Slurm."""
    gives_up_at = min(save.state.notice.requeues_by, (save.exited_by or math.inf) + _LOOKUP_SECONDS)
    return runtime.time() + ANSWER_TIME.total_seconds() < gives_up_at


def _give_up_move(record: SlurmJobRecord, move: JobMove) -> None:
    if record.move == move:
        record.give_up_move()


class JobRequeuer:
    def __init__(
        self, settings: Settings, documents: SlurmDocuments, job: SqueueJob, log: Callable[[str], None]
    ) -> None:
        self._settings = settings
        self._documents = documents
        self._job = job
        self._log = log
        self._has_snapshot: dict[str, bool | None] = {}
        self._requeued_at = 0.0
        self._kills_script_at = 0.0
        """If the script was told to end, so that Slurm requeues the job: when it is killed."""
        self._sessions: list[int] = []
        """Those of the batch script."""
        self._saves: list[StepSave] = []
        """As last seen. The record loses them when the next attempt begins."""

    @property
    def has_requeued(self) -> bool:
        return bool(self._requeued_at)

    def advance(self) -> bool:
        """Take the next step if it is due. Return whether nothing is left to do.

        :raises CwError: Slurm or the cluster's store is away.
        """
        job = slurm_queue.single_job(self._job.number)
        is_same_attempt = job and job.runs and job.attempt == self._job.attempt
        if self._kills_script_at and is_same_attempt:
            if runtime.time() >= self._kills_script_at:
                slurm_preemption.signal_script(self._job, "KILL")
            return False
        if self.has_requeued:
            return self._yield_to_script(job)
        record = self._documents.find(self._job.number, self._job.uid)
        if record and record.attempt == self._job.attempt:
            self._saves = list(record.saves.values())
        if not (job and record and is_same_attempt) or record.save == "failed":
            self._note_late_requeue(record, job)
            return self._follow_slurm(job)  # Slurm, the job's handler or another saver was faster
        return self._advance_saves(job, record)

    def _advance_saves(self, job: SqueueJob, record: SlurmJobRecord) -> bool:
        if record.failed_move and not (record.save or job.preempted):  # another saver has given it up
            return True

        record = self._end_overdue_saves(self._with_terms(record, job))
        if any(save.state.is_open for save in record.saves.values()):
            return False
        decision = self._decide(job, record)
        if decision is RequeueDecision.WAIT:
            return False
        move = None if job.preempted else record.move
        # Its twin runs on, so a job that our move has harmed goes back to its last snapshot.
        if move and any(save.state.has_harmed for save in record.saves.values()):
            decision = RequeueDecision.REQUEUE
        if decision is RequeueDecision.LEAVE and move:
            self._documents.change(record, partial(_give_up_move, move=move))
            self._log(f"Slurm job {job.name}: not saved, so it stays on its nodes")
            return True
        if decision is RequeueDecision.LEAVE:
            what = "saved before its time limit" if record.is_saved_at_limit else "not saved"
            self._leave(record, f"{what}; it gets Slurm's signals")
            return self._follow_slurm(job)

        is_replaced = self._yield_to_handler(job, record)
        if not is_replaced:
            self._requeue(job, record)
        return is_replaced and self._follow_slurm(job)

    def _with_terms(self, record: SlurmJobRecord, job: SqueueJob) -> SlurmJobRecord:
        """Ask for the terms that Slurm has not told. Only the last chance for a requeue does not wait."""
        if _is_last_chance(record, job):
            return record
        return learn_terms(self._documents, record, job)

    def _note_late_requeue(self, record: SlurmJobRecord | None, job: SqueueJob | None) -> None:
        """Slurm keeps its mark if the grace time ends while we hold the job's signal or withhold its exit."""
        if record is None or job is None:
            return
        is_requeued = record.attempt == self._job.attempt < job.attempt
        is_late = is_requeued and record.save != "failed" and _is_last_chance(record, self._job)
        if is_late and _restarts_at_exit(record, self._job) is not False:
            self._documents.change_if_needed(record, lambda stored: setattr(stored, "may_be_marked", True))

    def _follow_slurm(self, job: SqueueJob | None) -> bool:
        """Return whether nothing is left to do for a job that we have not requeued.

        A held signal or a withheld exit may keep a job until its grace time is over. Slurm then requeues it,
        although its handler has submitted a successor, and without us would have ended it in time.
        """
        restarted = [save for save in self._saves if save.is_restarted is not False]
        deadlines = [save.state.notice.deadline for save in restarted if save.sessions]
        if job is None or not deadlines:
            return True
        if job.attempt == self._job.attempt:
            return not (job.runs or job.state == "COMPLETING")
        if runtime.time() < min(deadlines):  # we have had no part in this requeue
            return True
        self._requeued_at = runtime.time()
        return self._yield_to_script(job)

    def _yield_to_handler(self, job: SqueueJob, record: SlurmJobRecord) -> bool:
        """Return whether the job has submitted a successor since its notice, and leave it to Slurm if so. The
        successor goes on from the job's own checkpoint.
        """
        scripts = self._survey({BATCH: [job.batch_host]}).values()
        self._sessions = [
            number for survey in scripts for task in survey.tasks for number in task.get("sessions", ())
        ]
        successors = self._submitted_jobs()
        # A stopped step's tasks would wait until Slurm requeues the job itself, so it must be cancelled.
        # That needs more evidence: a job may also submit an evaluation.
        is_stopped = any(save.state.stage is SaveStage.STOPPED for save in record.saves.values())
        successors = [successor for successor in successors if successor.is_same_script or not is_stopped]
        if not successors:
            return False
        number = successors[0].number
        self._leave(record, f"not requeued, since it has submitted job {number}", successor=number)
        self._count_own_restart(record)
        if is_stopped:
            slurm_preemption.cancel(job)
        return True

    def _submitted_jobs(self) -> list[SubmittedJob]:
        sessions = [*self._sessions, *(number for save in self._saves for number in save.sessions)]
        since = min(
            (save.state.notice.at for save in self._saves), default=self._requeued_at or runtime.time()
        )
        return slurm_preemption.submitted_by(self._job, sessions, since)

    def _end_overdue_saves(self, record: SlurmJobRecord) -> SlurmJobRecord:
        now = runtime.time()
        for step, save in list(record.saves.items()):
            if save.state.at_time(now) != save.state:
                record = change_save(self._documents, record, step, lambda state: state.at_time(now))
        return record

    def _decide(self, job: SqueueJob, record: SlurmJobRecord) -> RequeueDecision:
        nodes_by_step = steps_of_job(self._documents.store, job)
        noticed = [step for step in record.running if step.step in record.saves]
        # Another step's saver, or the runner, is about to ask for this one's save.
        lacks_save = len(noticed) < len(record.running)
        if record.is_left_to_job:
            return RequeueDecision.WAIT if lacks_save else RequeueDecision.LEAVE
        others_need_grace_time = lacks_save or bool(
            job.preempted and nodes_by_step.keys() - record.protected_numbers
        )
        if not noticed:
            # A requeued script has not yet reached its unfinished step, whose snapshot is still current.
            # And a step that has just started may yet be adopted.
            return (
                RequeueDecision.REQUEUE
                if record.resumable and not others_need_grace_time
                else RequeueDecision.WAIT
            )

        alive = [
            step.step for step in noticed if record.saves[step.step].state.stage is not SaveStage.STOPPED
        ]
        surveys = self._survey(
            {
                step: [job.batch_host] if step == BATCH else nodes_by_step.get(step, job.nodes)
                for step in ([*alive, BATCH] if record.has_script_signal else alive)
            }
        )
        self._note_exits(record, surveys)
        steps = self._noticed_steps(job, record, surveys)
        if steps is None:
            return RequeueDecision.WAIT
        decision = after_saves(steps, others_need_grace_time=others_need_grace_time, now=runtime.time())
        return RequeueDecision.WAIT if lacks_save and decision is RequeueDecision.LEAVE else decision

    def _noticed_steps(
        self, job: SqueueJob, record: SlurmJobRecord, surveys: Mapping[str, StepSurvey]
    ) -> list[NoticedStep] | None:
        """Return None if the repository is to be asked again for a step's snapshot."""
        steps = []
        # Without us, the script's exit would have ended its steps.
        has_script_exited = record.has_script_signal and surveys[BATCH].has_exited
        may_answer = (job.preempted or record.warned_at) and not has_script_exited
        for step in (step for step in record.running if step.step in record.saves):
            save = record.saves[step.step]
            survey = surveys.get(step.step, StepSurvey())
            # If that is still unknown, an unsaved job is left to Slurm, which knows.
            is_restarted = bool(save.is_restarted)
            may_fall_back = is_restarted and survey.withholds_exits and not save.state.is_saved
            has_exited = survey.has_exited or not may_answer
            has_snapshot = may_fall_back and self._finds_snapshot(step.id)
            if has_snapshot is None and _may_ask_again(save):
                return None
            is_batch = step.step == BATCH and not record.has_script_signal
            steps.append(NoticedStep(save.state, is_restarted, bool(has_snapshot), has_exited, is_batch))
        return steps

    def _note_exits(self, record: SlurmJobRecord, surveys: Mapping[str, StepSurvey]) -> None:
        now = runtime.time()
        exited = [step for step, survey in surveys.items() if survey.has_exited]

        def edit(stored: SlurmJobRecord) -> None:
            for step, save in stored.saves.items():
                if step in exited and not save.exited_by:
                    save.exited_by = now

        with dropping(CwError):  # the requeue matters more
            self._documents.change_if_needed(record, edit)

    def _survey(self, nodes_by_step: Mapping[str, Sequence[str]]) -> dict[str, StepSurvey]:
        assert self._settings.cluster is not None
        job = self._job
        questions = {f"{job.number}.{step}": (job.uid, nodes) for step, nodes in nodes_by_step.items()}
        surveys = survey_steps(Cluster.load(self._settings.cluster), questions) if questions else {}
        return {name.partition(".")[2]: survey for name, survey in surveys.items()}

    def _finds_snapshot(self, job: str) -> bool | None:
        """Return None if only the repository can tell, and it does not answer."""
        if self._has_snapshot.get(job) is None:
            record = ClusterJobStore.of(self._settings).find(job)
            is_known = read_stats(cluster_documents(self._settings), job).newest or (
                record and record.restored_from
            )
            self._has_snapshot[job] = bool(is_known) or self._repository_has_snapshot(job)
        return self._has_snapshot[job]

    def _repository_has_snapshot(self, job: str) -> bool | None:
        """Look for a snapshot that no runner has taken. The save may just have failed at this repository."""
        lookup = runtime.in_background(lambda: previous_commit(open_repository(self._settings), job))
        with dropping(CwError, TimeoutError):
            return lookup.result(ANSWER_TIME.total_seconds()) is not None
        return None

    def _leave(self, record: SlurmJobRecord, what: str, *, successor: str = "") -> None:
        def conclude(stored: SlurmJobRecord) -> None:
            stored.save = "failed"
            stored.successor = successor or stored.successor

        self._documents.change(record, conclude)
        self._log(f"Slurm job {self._job.name}: {what}")

    def _requeue(self, job: SqueueJob, record: SlurmJobRecord) -> None:
        restarts_at_exit = _restarts_at_exit(record, job)
        kills_at = self._time_to_kill_script(job, record) if restarts_at_exit else 0

        def conclude(stored: SlurmJobRecord) -> None:
            stored.may_be_marked |= restarts_at_exit is not False and not kills_at
            stored.save = "saved" if stored.saves else "requeued"
            stored.is_held = job.is_held
            stored.note_cause(RequeueCause.SAVED)

        if record.resumes_or_fails and not job.may_requeue:
            slurm_queue.allow_requeue(job, is_allowed=True)
        self._documents.change(record, conclude)
        began = runtime.time()
        if kills_at:
            slurm_preemption.signal_script(job, "TERM", with_steps=BATCH not in record.saves)
            self._kills_script_at = kills_at
        else:
            slurm_queue.requeue(job)
        self._requeued_at = began
        is_saved = bool(record.saves) and all(save.state.is_saved for save in record.saves.values())
        self._log(f"Slurm job {job.name}: {'saved and requeued' if is_saved else 'not saved, but requeued'}")

    def _time_to_kill_script(self, job: SqueueJob, record: SlurmJobRecord) -> float:
        """Return when a script is killed that gets the SIGTERM of a requeue now; 0 if it is too late.

        Since 24.05, Slurm marks a job at its notice, and only that exit removes the mark (GRACE_PREEMPT in
        src/slurmctld/job_mgr.c). After `scontrol requeue`, the job is requeued again when it has finished
        (`node/finished_jobs.py`).
        """
        # At the end of the grace time, the script would get no time for its handler.
        if _is_last_chance(record, job):
            return 0
        return min(runtime.time() + slurm_preemption.kill_wait(), _requeues_by(record, job))

    def _yield_to_script(self, job: SqueueJob | None) -> bool:
        """Cancel the requeued job if it has submitted its script again, as at the requeue's SIGTERM. Return
        False while it may still do so.
        """
        if job and job.state == "COMPLETING":
            return False
        submitted = self._submitted_jobs() if job else []
        successors = [successor for successor in submitted if successor.is_same_script]
        if successors:
            slurm_preemption.cancel(self._job)
            self._log(f"Slurm job {self._job.name}: cancelled, since job {successors[0].number} replaces it")
            record = self._documents.find(self._job.number, self._job.uid)
            if record:
                self._count_own_restart(record)
        return True

    def _count_own_restart(self, record: SlurmJobRecord) -> None:
        outcome = partial(CountedOutcome, outcome=JobOutcome.STARTED_ANEW, cause=OutcomeCause.OWN_RESTART)
        for step in record.running:
            count_outcome(self._documents.store, outcome(step.id, str(record.attempt + 1), at=runtime.time()))
