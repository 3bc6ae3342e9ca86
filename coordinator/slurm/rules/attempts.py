"""Keeps our records of Slurm's jobs up to date with its queue: their attempts, steps and ends.

An attempt is one run of a Slurm job; a requeue begins the next. A look is one poll of the queue.

Each protected step (one `srun`, or the batch script `BATCH`) is a job of ours. A record has three stages:

1. The Slurm job runs: `follow` notes new attempts, and steps that have finished or are missing.
2. It has lost its nodes: `_close_attempt` notes why, and sets `is_over`. A requeue leads back to 1.
3. It has left Slurm's queue for good: `_end` records that, so that its snapshots can expire. While Slurm
   remembers it, its owner can still requeue it, and `reopened` leads back to 1.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Mapping

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.slurm_steps import survey_steps
from cw_snapshot.coordinator.config import node_lists
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.host.slurm_allocation import JOB_LABEL
from cw_snapshot.coordinator.policy.jobs.isolation import isolate_job_errors
from cw_snapshot.coordinator.protocol.lifecycle.outcomes import JobOutcome, OutcomeCause
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore
from cw_snapshot.coordinator.records.outcome_log import CountedOutcome, count_outcome
from cw_snapshot.coordinator.records.slurm.claims import successor_of
from cw_snapshot.coordinator.records.slurm.documents import SlurmDocuments
from cw_snapshot.coordinator.records.slurm.job_record import SlurmJobRecord
from cw_snapshot.coordinator.records.slurm.record_parts import ProtectedStep, RequeueCause
from cw_snapshot.coordinator.records.slurm.saves import count_missed_requeue, count_missed_saves
from cw_snapshot.coordinator.records.slurm.starts_anew import give_up_at_end
from cw_snapshot.coordinator.schedulers import slurm_queue, slurm_waiting
from cw_snapshot.coordinator.schedulers.slurm_queue import JobPlace, SqueueJob
from cw_snapshot.coordinator.schedulers.slurm_waiting import QueueEntry
from cw_snapshot.coordinator.slurm.rules.other_jobs import unrecorded_jobs
from cw_snapshot.coordinator.slurm.rules.steps import NONE_MISSING, MissingSteps
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.runtimes.slurm_tasks import BATCH

_WHOLE_QUEUE_SECONDS = 60
_AFTER_REQUEUE_SECONDS = 15
"""How soon the whole queue is listed once a job has lost its nodes, since Slurm may hold it."""
_LONGEST_LOOK = 60
"""What a look knows of the queue is at most so many seconds old."""
JOBS_IN_A_LOOK = 200
"""How many starts, and how many ends, one look records. A large array must not delay a preempted job."""
_REMEMBERED_SECONDS = 86_400
"""Slurm has forgotten an ended job by then (`MinJobAge`), so that nobody can requeue it."""
_CAUSES_OF_ENDS = {
    "TIMEOUT": OutcomeCause.TIME_LIMIT,
    "DEADLINE": OutcomeCause.TIME_LIMIT,
    "CANCELLED": OutcomeCause.REQUESTED,
    "PREEMPTED": OutcomeCause.PREEMPTION,
    "NODE_FAIL": OutcomeCause.NODE_FAILURE,
}


class AttemptTracker:
    def __init__(self, documents: SlurmDocuments, settings: Settings, log: Callable[[str], None]) -> None:
        self._documents = documents
        self._settings = settings
        self._jobs = ClusterJobStore.of(settings)
        self._log = log
        self._lists_at = -math.inf
        self._owners_of_unknown: set[int] = set()
        self._places: dict[int, list[JobPlace]] = {}
        self._exclusions: dict[int, str] | None = None
        self.ended_ids: set[str] = set()
        """The ids of ended jobs' steps, which may still have snapshots and statistics."""

    def note_queue(self, jobs: Iterable[SqueueJob], records: Mapping[int, SlurmJobRecord]) -> None:
        """Note which users run a job without a protected step. Call this first in each look."""
        self._exclusions = None
        self._places = {}
        jobs_with_steps = {number for number, record in records.items() if record.unfinished}
        self._owners_of_unknown = {job.uid for job in jobs if job.runs and job.number not in jobs_with_steps}

    def _first_exclusions(self, job: SqueueJob) -> str | None:
        """Return the nodes that a new job's owner excludes. One request serves all new jobs of a look."""
        if self._exclusions is None:
            self._exclusions = {}
            with dropping(CwError):  # the list matters only if the cluster's store loses the record
                self._exclusions = slurm_queue.excluded_nodes()
        return self._exclusions.get(job.number)

    def _other_jobs(self, record: SlurmJobRecord) -> dict[str, int]:
        """Return the owner's jobs that run without a protected step. One request serves all its jobs."""
        if not record.current or record.uid not in self._owners_of_unknown:
            return {}
        if record.uid not in self._places:
            self._places[record.uid] = slurm_queue.places_of(record.uid)
        return unrecorded_jobs(self._documents, record, self._places[record.uid], runtime.time())

    def follow(
        self,
        job: SqueueJob,
        record: SlurmJobRecord | None,
        steps: Collection[str],
        missing: MissingSteps = NONE_MISSING,
    ) -> SlurmJobRecord:
        """Create or update the record of a running job, and return it.

        :param missing: must have been found before Slurm was asked for `job`. Only then is it known that
            Slurm has not ended those steps.
        """
        if record and is_of_another_job(record, job):
            self._end(record)
            record = None
        if record is None and job.attempt:
            record = reopened(self._documents, job)
        if record is None:
            record = new_record(job)
            # After a requeue, the list may have nodes that we have added.
            record.excluded = None if job.attempt else self._first_exclusions(job)
            self._documents.create(record)
        if record.attempt < job.attempt:
            return enter_attempt(self._settings, self._documents, record, job)
        # A step may have died of the signal of a notice, and must resume from its last snapshot.
        if job.preempted or record.warned_at:
            earlier = {part.id for step in record.current for part in (step, *step.members) if part.absence}
            missing = MissingSteps(ended_ids=earlier.intersection(missing.ended_ids))
        self.stop(step for step in record.running if step.id in missing.ids)

        def update(stored: SlurmJobRecord) -> None:
            stored.labels = job.labels
            stored.origin = job.origin
            stored.script = job.script
            stored.is_held = job.is_held
            stored.is_doubtful = False
            stored.has_begun |= bool(steps)
            stored.reasons = {step: why for step, why in stored.reasons.items() if step in (*steps, BATCH)}
            missing.enter_into(stored)
            if job.preempted:
                stored.note_preemption(job.preempted)
            elif 0 < stored.preempted_at < runtime.time() - _LONGEST_LOOK and not stored.save:
                stored.forget_preemption()  # it was only a signal or a requeue that Slurm had not confirmed

        return self._documents.change_if_needed(record, update)

    def follow_others(
        self, records: Collection[SlurmJobRecord], queue: Mapping[int, SqueueJob]
    ) -> dict[int, QueueEntry] | None:
        """For the `records` of jobs that hold no nodes, note why, and which of them have ended for good.

        Return what Slurm says about these jobs, if this look has asked it.
        """
        unclosed = [record for record in records if not record.is_over]
        # Jobs with unfinished steps come first: Slurm is about to forget why they were requeued.
        unclosed.sort(key=lambda record: not record.unfinished)
        closed = {}
        for record in unclosed[:JOBS_IN_A_LOOK]:
            with isolate_job_errors(f"{record.number} of Slurm", self._log):
                if record.steps:
                    closed[record.number] = self._close_attempt(record, queue.get(record.number))
                else:
                    self._end(record)
        waiting = [record for record in records if record.steps]
        self._note_gone(record for record in waiting if record.number not in queue)
        if any(record.cause.resumes and not record.is_over for record in waiting):
            self._lists_at = min(self._lists_at, runtime.monotonic() + _AFTER_REQUEUE_SECONDS)
        if not waiting or runtime.monotonic() <= self._lists_at:
            return None
        self._lists_at = runtime.monotonic() + _WHOLE_QUEUE_SECONDS
        entries = slurm_waiting.queue_entries()
        latest = [closed.get(record.number, record) for record in waiting]
        self._end_departed(latest, {number: entry.state for number, entry in entries.items()})
        return {record.number: entries[record.number] for record in waiting if record.number in entries}

    def _note_gone(self, unlisted: Iterable[SlurmJobRecord]) -> None:
        """Record when these jobs were first seen without nodes. Their work has changed no file since."""
        gone = [record for record in unlisted if record.is_over and not record.gone_at]
        for record in gone[:JOBS_IN_A_LOOK]:
            self._documents.change(record, lambda stored: setattr(stored, "gone_at", runtime.time()))

    def _end_departed(self, records: Iterable[SlurmJobRecord], states: Mapping[int, str]) -> None:
        ended = [record for record in records if slurm_queue.has_ended(states.get(record.number))]
        for record in ended[:JOBS_IN_A_LOOK]:
            # A handler of SIGTERM may exit with 0, and leave its step unfinished.
            is_whole = all(step.absence for step in record.unfinished)
            stored, _ = give_up_at_end(self._documents, record)
            if stored.attempt == record.attempt:
                state = states.get(record.number, "")
                stored.reopen_failed_step()
                has_failed = any(step.has_failed for step in stored.left_unfinished)
                stored.has_completed = state == "COMPLETED" and is_whole and not has_failed
                if has_failed or state != "COMPLETED":
                    self._count_end(stored, state)
                self._end(stored)
        if len(ended) > JOBS_IN_A_LOOK:
            self._lists_at = -math.inf  # go on in the next look

    def _count_end(self, record: SlurmJobRecord, state: str) -> None:
        # A job that dies of the signal of its preemption ends as FAILED or CANCELLED.
        cause = _CAUSES_OF_ENDS.get("PREEMPTED" if record.preempted_at else state, OutcomeCause.OWN_END)
        for step in () if record.is_refused else record.left_unfinished:
            outcome = JobOutcome.ENDED_UNFINISHED
            counted = CountedOutcome(step.id, record.occasion, outcome, cause, runtime.time())
            count_outcome(self._documents.store, counted)

    def _jobs_of(self, steps: Iterable[ProtectedStep], labels: Mapping[str, str]) -> list[ClusterJob]:
        """Return our jobs for these steps, except those that another Slurm job has taken over."""
        name = labels.get(JOB_LABEL)
        jobs = filter(None, (self._jobs.find(step.id) for step in steps))
        return [job for job in jobs if not name or job.labels.get(JOB_LABEL, name) == name]

    def stop(self, steps: Iterable[ProtectedStep], labels: Mapping[str, str] | None = None) -> None:
        """Record that nobody is to take these steps or wait for them.

        :param labels: those of their Slurm job, if that may have ended.
        """
        for job in self._jobs_of(steps, labels or {}):
            if not job.stopped:
                self._jobs.mark_stopped(job)

    def _close_attempt(self, record: SlurmJobRecord, job: SqueueJob | None) -> SlurmJobRecord:
        """Return the record of that attempt."""
        # Read our jobs' records first. If the next attempt's restore replaces one meanwhile, `mark_stopped`
        # gets the old record, and leaves the restored job alone.
        own_steps = [step for step in record.steps if step.attempt == record.attempt]
        step_jobs = self._jobs_of(own_steps, record.labels)
        gone_at = 0 if job else runtime.time()
        # A job that has died of its SIGTERM has left the list of active jobs, often between two looks.
        if job is None and record.current and not record.cause:
            job = slurm_queue.single_job(record.number)
        preempted_at = job.preempted if job and not is_of_another_job(record, job) else 0
        cause = RequeueCause.PREEMPTION if preempted_at else slurm_queue.cause_of_requeue(record, job)

        def note_end(stored: SlurmJobRecord) -> None:
            stored.note_cause(cause)
            stored.preempted_at = stored.preempted_at or preempted_at

        def mark_over(stored: SlurmJobRecord) -> None:
            stored.other_jobs = (stored.other_jobs if stored.resumable else {}) | other_jobs
            stored.is_over = True
            stored.gone_at = gone_at

        stored = self._documents.change(record, note_end)
        if stored.attempt != record.attempt:
            return record  # the next attempt has begun
        count_missed_saves(self._documents, stored)
        self._count_if_not_requeued(stored, job)
        for step_job in step_jobs:
            self._jobs.mark_stopped(step_job)
        other_jobs = self._other_jobs(record)  # if this fails, the next look closes the attempt
        stored = self._documents.change(record, mark_over)
        return stored if stored.attempt == record.attempt else record

    def _count_if_not_requeued(self, record: SlurmJobRecord, job: SqueueJob | None) -> None:
        if record.cause is not RequeueCause.PREEMPTION or record.current or not record.resumable:
            return
        job = job or slurm_queue.single_job(record.number)
        if job and job.attempt == record.attempt and not job.holds_nodes:
            count_missed_requeue(self._documents, record)

    def _end(self, record: SlurmJobRecord) -> None:
        self.stop(record.steps, record.labels)
        self.ended_ids.update(step.id for step in record.steps)
        self._documents.end(record, runtime.time())


def new_record(job: SqueueJob) -> SlurmJobRecord:
    record = SlurmJobRecord(job.number, job.uid, job.attempt, job.started, job.hostlist, job.labels)
    record.origin = job.origin
    record.batch_flag = job.batch_flag
    record.script = job.script
    return record


def reopened(documents: SlurmDocuments, job: SqueueJob) -> SlurmJobRecord | None:
    """Return the record of a job that was requeued after its end, if that has saved work (P18)."""
    records = documents.named(str(job.number))
    last = next((record for record in records if not is_of_another_job(record, job)), None)
    if last and last.ended and job.queued - last.ended < _REMEMBERED_SECONDS:
        has_saved_work = last.unfinished or last.ruled_out or last.inherited
        # A handler of the job that has taken over its work requeues it by mistake, and it must not run.
        if last.attempt < job.attempt and (has_saved_work or successor_of(documents.store, last)):
            documents.reopen(last)
    record = documents.find(job.number, job.uid)  # the runner or the script's agent may have been faster
    return record if record and not is_of_another_job(record, job) else None


def enter_attempt(
    settings: Settings, documents: SlurmDocuments, record: SlurmJobRecord, job: SqueueJob
) -> SlurmJobRecord:
    """Record that a requeued job runs again. The runner or the script's agent sees that first."""
    if not record.cause.resumes:
        record = documents.change_if_needed(record, SlurmJobRecord.reopen_failed_step)
        if record.attempt >= job.attempt:
            return record
    cause = slurm_queue.cause_of_requeue(record, job)
    if record.unfinished and not cause.resumes and _has_left_tasks(settings, record, job):
        cause = RequeueCause.NODE_FAILURE
    queued_at = job.queued + 1 if job.queued else 0  # Slurm drops the fraction of the second

    def begin(stored: SlurmJobRecord) -> None:
        # A node's failure has requeued it in its grace time, before its script's exit could.
        if 0 < stored.batch_flag == job.batch_flag:
            marks = [save.restarts_at_exit for save in stored.saves.values() if save.is_restarted is not None]
            # Its signal may have been held before anybody had asked for a save, or for the terms. A script
            # without steps gets none, and the requeue clears `PreemptTime`, so the notice may be unknown.
            has_lost_node = RequeueCause.NODE_FAILURE in (cause, stored.cause)
            stored.may_be_marked |= any(marks) if marks else bool(stored.preempted_at) or has_lost_node
        stored.batch_flag = job.batch_flag
        stored.begin_attempt(job.attempt, job.started, job.hostlist, cause, queued_at)

    return documents.change(record, begin)


def _has_left_tasks(settings: Settings, record: SlurmJobRecord, job: SqueueJob) -> bool:
    """Return whether tasks of the recorded attempt live on, outside the nodes of the next.

    Slurm starts a job again only when each old node has ended it or was down. Such a node may look healthy:
    the last answer of its dead slurmd can return it to service (_node_did_resp of slurmctld/node_mgr.c).
    """
    nodes = sorted(set(node_lists.parse(record.nodes)) - set(node_lists.parse(job.hostlist)))
    if not (nodes and settings.cluster):
        return False
    numbers = sorted({BATCH, *record.starts, *(step.step for step in record.current)})
    steps = {f"{record.number}.{number}": (record.uid, nodes) for number in numbers}
    return any(survey.tasks for survey in survey_steps(Cluster.load(settings.cluster), steps).values())


def is_of_another_job(record: SlurmJobRecord, job: SqueueJob) -> bool:
    """Return whether the record belongs to an earlier job with the same number.

    Slurm uses a number again after MaxJobId, or when it has lost its state.
    """
    if record.uid != job.uid or record.origin not in ("", job.origin):
        return True
    if job.attempt < record.attempt:
        return True
    return job.holds_nodes and job.attempt == record.attempt and job.started != record.started
