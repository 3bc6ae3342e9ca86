"""Saves a Slurm job that is about to lose its nodes: takes and stops each step, then requeues the job.

Each protected step (one `srun`) is a job of ours. The tasks of a stopped step wait for the requeue. Slurm
gives a preempted job a grace time, which a requeue would cut short for the steps that still run.

The field `save` of the Slurm job's record tells how far the save has come:

    ""          it has not begun
    "saving"    the takes are under way, or the requeue waits for unprotected steps
    "saved"     the job is to be requeued, with all or some of its steps saved
    "failed"    the job is left to Slurm's signals; if it has stopped steps, it is requeued later
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, replace

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.policy.config.rules import JobRules
from cw_snapshot.coordinator.policy.jobs.state import JobStats, PolicyTask
from cw_snapshot.coordinator.policy.schedule.due import RunOutcome, RunReason
from cw_snapshot.coordinator.policy.slurm.adoption import SelectedJob
from cw_snapshot.coordinator.policy.tasks import TaskExecutor
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJobStore
from cw_snapshot.coordinator.records.slurm.documents import SlurmDocuments
from cw_snapshot.coordinator.records.slurm.job_record import RequeueCause, SlurmJobRecord
from cw_snapshot.coordinator.schedulers import slurm_queue

_WHILE_BUSY_SECONDS = 1.0
_AFTER_FAILURE_SECONDS = 4.0
"""The wait before a failed take is repeated. An agent may be restarting."""
_TRIES = 3


def is_due(selected: SelectedJob, rules: JobRules, now: float) -> bool:
    """Return whether the job must be saved now, or an interrupted save must go on."""
    job = selected.job
    record = selected.record
    if selected.rule.mode != "protect":
        return False
    if record.save == "failed":
        # Stopped steps would wait for ever, so the job still needs its requeue.
        return bool(selected.stopped_steps) and not _needs_grace_time(selected)
    # A short time limit must leave time for work.
    lead_seconds = min(rules.grace.total_seconds(), (job.ends - job.started) / 2)
    # `continues`: the owner wants the job to go on past its time limit.
    is_at_limit = record.continues and record.running and 0 < job.ends < now + lead_seconds
    return bool(record.save or job.preempted or is_at_limit or selected.stopped_steps)


def _needs_grace_time(selected: SelectedJob) -> bool:
    """Return whether a preempted job has steps that still run. A requeue would end their grace time."""
    return bool(selected.job.preempted and selected.steps.keys() - selected.stopped_steps)


@dataclass(frozen=True, slots=True)
class JobSaver:
    """One save. Another runner may repeat it from any point."""

    chosen: SelectedJob
    rules: JobRules
    executor: TaskExecutor
    documents: SlurmDocuments
    jobs: ClusterJobStore
    log: Callable[[str], None]
    leads: Callable[[], bool]

    async def run(self, room: asyncio.Semaphore) -> None:
        """Save and requeue the job.

        :param room: limits how many saves run at once. The tasks hold back their SIGTERM during the wait.
        """

        def begin(stored: SlurmJobRecord) -> None:
            stored.save = stored.save or "saving"

        job = self.chosen.job
        record = await self._change(begin)
        if record.attempt != job.attempt:  # it has been requeued meanwhile
            return

        async with room:
            stop_results = await asyncio.gather(*(self._save(step.id) for step in record.running))
        if not (all(stop_results) or self.leads()):
            return  # a former leader's takes are refused; the next leader saves the job
        # If no step runs, `all` is true. A requeued job whose script has not yet reached its unfinished step
        # thus counts as saved: that step's snapshot is still current.
        is_saved = all(stop_results) and bool(record.unfinished)
        unprotected_steps = self.chosen.steps.keys() - record.protected_numbers
        has_steps_in_grace_time = job.preempted and unprotected_steps
        if is_saved and has_steps_in_grace_time:
            return  # a requeue would end that time; the next poll of the queue comes back here
        # A partly saved job is requeued too, or the tasks of its stopped steps would wait for ever.
        requeues = is_saved or (any(stop_results) and not _needs_grace_time(self.chosen))

        def conclude(stored: SlurmJobRecord) -> None:
            stored.save = "saved" if requeues else "failed"
            if requeues:
                stored.note_cause(RequeueCause.SAVED)

        if (await self._change(conclude)).attempt != job.attempt:
            return
        if requeues:
            await asyncio.to_thread(slurm_queue.requeue, job)
            self.log(f"Slurm job {job.name}: {'saved' if is_saved else 'partly saved'} and requeued")
        elif stop_results:
            self.log(f"Slurm job {job.name}: not saved; it gets Slurm's signals")

    async def _change(self, edit: Callable[[SlurmJobRecord], None]) -> SlurmJobRecord:
        return await asyncio.to_thread(self.documents.change, self.chosen.record, edit)

    def _is_past_time_limit(self) -> bool:
        return 0 < self.chosen.job.ends < runtime.time()

    async def _save(self, job: str) -> bool:
        """Take one step and stop it. Return whether it is stopped."""
        # The job's record says whether it has GPUs.
        rules = replace(self.rules, stop_on_notice=True, gpu=False)
        why = RunReason.NOTICE if self.chosen.job.preempted else RunReason.TIME_LIMIT
        failures = 0
        while self.leads() and not self._is_past_time_limit():
            record = await asyncio.to_thread(self.jobs.find, job)
            if record is None or record.should_run is False:
                return record is not None and record.stop_asked
            outcome = await self.executor.execute(
                PolicyTask.TAKE, job, rules, why, JobStats(owner=record.owner)
            )
            if outcome in (RunOutcome.GOOD, RunOutcome.IN_SAVE):
                return True
            is_busy = outcome is RunOutcome.BUSY  # a regular take is under way
            if not is_busy:
                failures += 1
            if failures == _TRIES:
                break
            await asyncio.sleep(_WHILE_BUSY_SECONDS if is_busy else _AFTER_FAILURE_SECONDS)
        return False
