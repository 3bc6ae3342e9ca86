"""Copies an unchanged job's record into each of its commits.

So the repository alone is enough to resume the job, if the cluster's store loses that record or gets an older
one from a backup (docs/internals/saved-work.md).
"""

from __future__ import annotations

from functools import partial

import msgspec

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.host.slurm_allocation import UNCHANGED_LABEL
from cw_snapshot.coordinator.operations.requests import TakeRequest
from cw_snapshot.coordinator.protocol.messages.records import JobFields
from cw_snapshot.coordinator.protocol.messages.summary import CommitSummary, job_of
from cw_snapshot.coordinator.records.kubernetes.run_record import RUN_LABEL, PodRunRecord
from cw_snapshot.coordinator.records.slurm.documents import SlurmDocuments
from cw_snapshot.coordinator.records.slurm.job_record import SlurmJobRecord, number_in_id
from cw_snapshot.coordinator.records.store.opening import open_store
from cw_snapshot.coordinator.schedulers.kubernetes.pods import namespace_of
from cw_snapshot.errors import CwError

_SECONDS = 10
_SECONDS_IN_PAUSE = 2
"""A save has a deadline, and a snapshot without the copy is better than none."""


def add_record_copy(summary: CommitSummary, request: TakeRequest, settings: Settings) -> None:
    """Add the copy to a new commit's summary. Do nothing for other jobs, or while the store is away."""
    job = job_of(summary)
    if not job.get("labels", {}).keys() & {UNCHANGED_LABEL, RUN_LABEL}:
        return
    lookup = runtime.in_background(partial(_record_of, request.job, job, settings))
    with dropping(CwError, TimeoutError):
        record = lookup.result(_SECONDS_IN_PAUSE if request.stop else _SECONDS)
        if record:
            summary["record_copy"] = {"record": msgspec.to_builtins(record), "is_save": request.stop}


def _record_of(job_id: str, job: JobFields, settings: Settings) -> SlurmJobRecord | PodRunRecord | None:
    """Return the record that names this job. A user can give any job our labels, and must not get another
    user's record by that.
    """
    owner = job.get("owner", "")
    namespace = namespace_of(owner)
    if namespace:
        from cw_snapshot.coordinator.records.kubernetes.documents import PodRunDocuments  # slow to import

        run = PodRunDocuments.of(settings).find(namespace, job["labels"].get(RUN_LABEL, ""))
        return run if run and run.job == job_id else None

    number = number_in_id(job_id)
    uid = owner.removeprefix("uid:")
    if not (number and uid.isdecimal()):
        return None
    record = SlurmDocuments(open_store(settings)).find(number, int(uid))
    return record if record and job_id in {step.id for step in record.steps} else None
