"""Which of Slurm's running jobs are protected, for the cluster's status and metrics. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import asdict, dataclass
from typing import Any

from cw_snapshot.coordinator.policy.slurm.reasons import TEXTS, by_slurms_facts
from cw_snapshot.coordinator.records.owners import ROOT, of_uid
from cw_snapshot.coordinator.records.slurm.fleet_rules import FleetDocument
from cw_snapshot.coordinator.records.slurm.job_record import SlurmJobRecord, UnprotectedReason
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


@dataclass(frozen=True, slots=True)
class FleetJob:
    id: str
    """The scheduler's."""
    user: str
    nodes: str
    gpus: int
    code: str = ""
    """Empty for a protected job."""
    reason: str = ""
    evidence: str = ""
    fix: str = ""
    started_anew: str = ""
    """Why it has lost its work at its last requeue."""

    @property
    def explanation(self) -> str:
        return f"{self.reason} ({self.evidence})" if self.evidence else self.reason


@dataclass(frozen=True, slots=True)
class FleetView:
    jobs: list[FleetJob]

    @property
    def protected(self) -> list[FleetJob]:
        return [job for job in self.jobs if not job.code]

    @property
    def restarted(self) -> list[FleetJob]:
        return [job for job in self.jobs if job.started_anew]

    @property
    def by_reason(self) -> list[list[FleetJob]]:
        """Return the other jobs in groups that need the same fix, the most GPUs first."""
        groups: dict[tuple[str, str], list[FleetJob]] = {}
        for job in (job for job in self.jobs if job.code):
            groups.setdefault((job.code, job.evidence), []).append(job)
        return sorted(groups.values(), key=lambda jobs: (-gpus_of(jobs), -len(jobs)))

    @property
    def headline(self) -> str:
        text = f"{len(self.protected):,} of {len(self.jobs):,} running jobs are protected"
        if gpus_of(self.jobs):
            text += f", with {gpus_of(self.protected):,} of {gpus_of(self.jobs):,} GPUs"
        return text

    def to_json(self) -> dict[str, Any]:
        return {
            "running_jobs": len(self.jobs),
            "protected_jobs": len(self.protected),
            "running_gpus": gpus_of(self.jobs),
            "protected_gpus": gpus_of(self.protected),
            "jobs": [asdict(job) for job in self.jobs],
        }


def gpus_of(jobs: Iterable[FleetJob]) -> int:
    return sum(job.gpus for job in jobs)


def view_of(
    queue: Iterable[SqueueJob],
    fleet: FleetDocument,
    records: Mapping[int, SlurmJobRecord],
    taken: Iterable[JobSnapshotStatus],
    silent: Set[str] = frozenset(),
    *,
    has_runner: bool,
) -> FleetView:
    """:param silent: the nodes whose agents are known not to answer."""
    ours: dict[str, list[JobSnapshotStatus]] = {}
    for own in taken:
        ours.setdefault(own.slurm_job, []).append(own)
    jobs = []
    for job in sorted((job for job in queue if job.runs), key=lambda job: job.number):
        record = records.get(job.number)
        if record is None or (record.uid, record.attempt) != (job.uid, job.attempt):
            record = SlurmJobRecord(job.number, job.uid)
        # A user can put any Slurm job into a label.
        own_jobs = [
            own for own in ours.get(job.name, ()) if job.uid == 0 or own.owner in (of_uid(job.uid), ROOT)
        ]
        reason = _reason(job, fleet, record, own_jobs) if has_runner else UnprotectedReason("no-runner")
        # A healed job has left its dead node, which Slurm still lists.
        unreachable = silent & {node for own in own_jobs for node in own.nodes}
        if unreachable and reason is None:
            reason = UnprotectedReason("no-agent", compress(unreachable))
        anew = "; ".join(filter(None, [record.why_anew, *(start.why for start in record.starts.values())]))
        code = reason.code if reason else ""
        text, fix = TEXTS.get(code, (code, ""))
        jobs.append(
            FleetJob(
                job.name,
                job.user,
                job.hostlist,
                job.gpus,
                code,
                text,
                reason.evidence if reason else "",
                fix,
                anew,
            )
        )
    return FleetView(jobs)


def _reason(
    job: SqueueJob, fleet: FleetDocument, record: SlurmJobRecord, own_jobs: Sequence[JobSnapshotStatus]
) -> UnprotectedReason | None:
    of_steps = [reason for step, reason in record.reasons.items() if step != BATCH]
    if not any(own.has_policy for own in own_jobs):
        recorded = of_steps if record.running else [*of_steps, *record.reasons.values()]
        return by_slurms_facts(job, fleet) or next(iter(recorded), UnprotectedReason("too-young"))
    # A step without our variable was started from outside, to look at the job.
    for reason in of_steps if record.running else ():
        if reason.code not in ("no-plugin", "terminal", "opted-out", "input"):
            return reason
    for own in own_jobs:
        if own.failure:
            return UnprotectedReason("takes-fail", f"{own.id}: {own.failure}")
    return None if all(own.has_snapshot for own in own_jobs) else UnprotectedReason("too-young")
