"""Lets Slurm requeue a job of `sbatch --no-requeue`, for as long as it has saved work (`resume_or_fail`).

Invariant: Slurm may requeue such a job only if its record says that it resumes or fails. The plugin knows
that too, without any agent (native/slurm/no_requeue.h).
"""

from __future__ import annotations

from collections.abc import Callable

from cw_snapshot.coordinator.policy.jobs.documents import SharedPolicyState
from cw_snapshot.coordinator.policy.jobs.state import read_stats
from cw_snapshot.coordinator.records.slurm.documents import SlurmDocuments
from cw_snapshot.coordinator.records.slurm.job_record import SlurmJobRecord
from cw_snapshot.coordinator.schedulers import slurm_queue
from cw_snapshot.coordinator.schedulers.slurm_queue import SqueueJob


def follow_saved_work(
    documents: SlurmDocuments, job: SqueueJob, record: SlurmJobRecord, log: Callable[[str], None]
) -> None:
    """:raises CwError: Slurm or the cluster's store is away."""
    # A job that is being saved is its saver's.
    if not record.resumes_or_fails or job.preempted or record.save:
        return
    if job.may_requeue and not record.unfinished:
        slurm_queue.allow_requeue(job, is_allowed=False)
    elif not job.may_requeue and _has_snapshot(documents, record):
        slurm_queue.allow_requeue(job, is_allowed=True)
        log(f"Slurm job {job.name}: may be requeued now, to resume or fail")


def _has_snapshot(documents: SlurmDocuments, record: SlurmJobRecord) -> bool:
    state = SharedPolicyState(documents.store)
    return any(step.requested_snapshot or read_stats(state, step.id).newest for step in record.running)
