"""Decides whether a task holds back the SIGTERM that Slurm has sent it. In any doubt it does not.

Our wrapper cw-task gets the signal first, and asks the agent again and again. If the job is preempted, the
signal waits so that the policy runner can save the job. The grace time for that lasts from the time
`job.preempted` (0 without a preemption) to `job.ends`. The tasks of a step on this node share their answers,
which are cached by the pid of the step's slurmstepd (`caller.daemon`).
"""

from __future__ import annotations

import logging
from functools import partial

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.records.slurm.job_record import RequeueCause, SlurmJobRecord
from cw_snapshot.coordinator.schedulers import slurm_queue
from cw_snapshot.coordinator.schedulers.slurm_queue import SqueueJob
from cw_snapshot.coordinator.standby.slurm.caller import CallingTask, SingleFlightCache

_log = logging.getLogger(__name__)
_RUNNER_SECONDS = 30
"""How long after a preemption the policy runner must have begun to save the job."""
_JOBS_SHARE = 0.1
"""The part of the grace time that is left to the job's own handler if the save is too slow."""
_jobs = SingleFlightCache[SqueueJob | None]()
_verdicts = SingleFlightCache[bool]()


def must_hold(caller: CallingTask) -> bool:
    # Ask Slurm directly: waiting for the policy runner's next poll would delay every `scancel`.
    job = _jobs.get(caller.daemon, partial(slurm_queue.single_job, caller.step.job), caller.poll_seconds)
    if job is None or not job.preempted:
        return False
    # Slurm need not be asked at each repeated question: cw-task delivers a second SIGTERM without asking us.
    _jobs.keep(caller.daemon, _RUNNER_SECONDS)
    return _verdicts.get(caller.daemon, partial(_may_be_saved, caller, job), caller.poll_seconds)


def _may_be_saved(caller: CallingTask, job: SqueueJob) -> bool:
    """Note the preemption in the job's record, and return whether the step may still be saved."""
    record = caller.job_record()
    if record and not record.cause.resumes:
        # Without a grace time, Slurm forgets the preemption before the runner has seen it.
        caller.documents.change(record, lambda stored: stored.note_cause(RequeueCause.PREEMPTION))
    why = why_deliver(job, record, caller.step.step, runtime.time())
    if why:
        _log.info("Slurm step %s is preempted, and gets its SIGTERM: %s", caller.step, why)
    return not why


def why_deliver(job: SqueueJob, record: SlurmJobRecord | None, step: str, now: float) -> str:
    """Return why a preempted job's step will not be saved; "" if it still may be."""
    save = record.save if record else ""
    # squeue tells no end of a job without a time limit. Then Slurm's second SIGTERM ends the wait.
    is_late = job.ends and now > job.ends - (job.ends - job.preempted) * _JOBS_SHARE
    if is_late or not job.runs:
        return "its grace time is over"
    reason = record.reasons.get(step) if record else None
    # These two reasons are not final: the runner checks them again before it saves.
    has_lasting_obstacle = reason and reason.code not in ("no-agent", "tasks-ended")
    if not job.may_requeue or has_lasting_obstacle:
        return "it is not protected"
    if save == "failed":
        return "its save has failed"
    # A runner may be restarting. But a short grace time must not be spent waiting for it.
    patience = min(_RUNNER_SECONDS, (job.ends - job.preempted) / 2) if job.ends else _RUNNER_SECONDS
    if not save and now > job.preempted + patience:
        return "the policy runner has not begun to save it"
    return ""
