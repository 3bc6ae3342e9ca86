"""Which of Slurm's running jobs are protected, for the cluster's status and metrics. Pure.

Each protected step of a Slurm job (one `srun`, or the batch script `BATCH`) is a job of ours. The Slurm job's
record has the reasons against its other steps. `fleet/reasons.py` explains each reason's code.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import dataclass

from cw_snapshot.coordinator.policy.fleet.reasons import SLURM_TEXTS
from cw_snapshot.coordinator.policy.fleet.view import FleetJob, FleetView
from cw_snapshot.coordinator.records.owners import ROOT, of_uid
from cw_snapshot.coordinator.records.slurm.fleet_rules import FleetDocument, rule_for
from cw_snapshot.coordinator.records.slurm.job_record import SlurmJobRecord
from cw_snapshot.coordinator.records.unprotected import UnprotectedReason
from cw_snapshot.coordinator.schedulers.host_lists import compress
from cw_snapshot.coordinator.schedulers.slurm_queue import SqueueJob
from cw_snapshot.snapshot.runtimes.slurm_tasks import BATCH


@dataclass(frozen=True, slots=True)
class JobSnapshotStatus:
    """One of our running jobs, with the Slurm job that its label names."""

    id: str
    slurm_job: str
    owner: str
    has_snapshot: bool
    has_policy: bool
    failure: str
    nodes: Sequence[str] = ()


def view_of(
    queue: Iterable[SqueueJob],
    fleet: FleetDocument,
    records: Mapping[int, SlurmJobRecord],
    taken: Iterable[JobSnapshotStatus],
    silent: Set[str] = frozenset(),
    *,
    has_runner: bool,
) -> FleetView:
    """Return Slurm's running jobs, each protected or with the reason why it is not.

    :param fleet: the rules by which the policies select Slurm's jobs.
    :param taken: our own running jobs. A Slurm job has one for each protected step.
    :param silent: the nodes whose agents are known not to answer.
    """
    statuses_by_slurm_job: dict[str, list[JobSnapshotStatus]] = {}
    for status in taken:
        statuses_by_slurm_job.setdefault(status.slurm_job, []).append(status)
    jobs = []
    for job in sorted((job for job in queue if job.runs), key=lambda job: job.number):
        record = records.get(job.number)
        if record is None or (record.uid, record.attempt) != (job.uid, job.attempt):
            record = SlurmJobRecord(job.number, job.uid)
        # A user can name any Slurm job in a label, so the owners must match too, unless one is root.
        statuses = [
            status
            for status in statuses_by_slurm_job.get(job.name, ())
            if job.uid == 0 or status.owner in (of_uid(job.uid), ROOT)
        ]
        reason = _reason(job, fleet, record, statuses) if has_runner else UnprotectedReason("no-runner")
        # Check our jobs' nodes, not Slurm's: a healed job has left its dead node, which Slurm still lists.
        unreachable = silent & {node for status in statuses for node in status.nodes}
        if unreachable and reason is None:
            reason = UnprotectedReason("no-agent", compress(unreachable))
        causes = [record.why_anew, *(start.why for start in record.starts.values())]
        why_anew = "; ".join(cause for cause in causes if cause)
        fleet_job = FleetJob(job.name, job.user, job.hostlist, job.gpus, started_anew=why_anew)
        jobs.append(fleet_job.with_reason(reason, SLURM_TEXTS))
    return FleetView(jobs)


def _reason(
    job: SqueueJob, fleet: FleetDocument, record: SlurmJobRecord, statuses: Sequence[JobSnapshotStatus]
) -> UnprotectedReason | None:
    """Return why a Slurm job is not protected, or None if it is."""
    step_reasons = [reason for step, reason in record.reasons.items() if step != BATCH]
    if not any(status.has_policy for status in statuses):
        # No policy takes any step. The batch script's reason comes last, and counts only if no protected step
        # runs.
        recorded = step_reasons if record.running else [*step_reasons, *record.reasons.values()]
        first_recorded = recorded[0] if recorded else UnprotectedReason("too-young")
        return by_slurms_facts(job, fleet) or first_recorded

    if record.running:
        for reason in step_reasons:
            # Such a step does not count. It may have been started from outside, to look at the job.
            is_side_step = reason.code in ("no-plugin", "terminal", "opted-out", "input")
            if not is_side_step:
                return reason
    for status in statuses:
        if status.failure:
            return UnprotectedReason("takes-fail", f"{status.id}: {status.failure}")
    return None if all(status.has_snapshot for status in statuses) else UnprotectedReason("too-young")


def by_slurms_facts(job: SqueueJob, fleet: FleetDocument) -> UnprotectedReason | None:
    """Return why a job is not protected whatever its nodes say."""
    if rule_for(fleet.rules, job.partition, job.account, job.user) is None:
        return UnprotectedReason("not-selected")
    if not job.is_batch:
        return UnprotectedReason("interactive")
    if not job.may_requeue:
        return UnprotectedReason("no-requeue")
    if "+" in job.name:
        return UnprotectedReason("heterogeneous")
    return UnprotectedReason("slurm-conf", fleet.obstacle) if fleet.obstacle else None
