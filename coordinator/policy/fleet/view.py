"""A scheduler's running jobs, each protected or with its reason, for the status and the metrics. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import asdict, dataclass, replace
from typing import TypedDict

from cw_snapshot.coordinator.policy.fleet.reasons import ReasonTexts
from cw_snapshot.coordinator.records.unprotected import UnprotectedReason


@dataclass(frozen=True, slots=True)
class FleetJob:
    """One running job of the scheduler, and why it is not protected, if it is not."""

    id: str
    """The scheduler's id of the job."""
    user: str
    """In Kubernetes, the namespace."""
    nodes: str
    gpus: int
    code: str = ""
    """The code of the reason why the job is not protected; empty for a protected job."""
    reason: str = ""
    evidence: str = ""
    fix: str = ""
    started_anew: str = ""
    """Why it has lost its work at its last start."""

    def with_reason(self, reason: UnprotectedReason | None, texts: ReasonTexts) -> FleetJob:
        if reason is None:
            return self
        text, fix = texts.get(reason.code, (reason.code, ""))
        return replace(self, code=reason.code, reason=text, evidence=reason.evidence, fix=fix)

    @property
    def explanation(self) -> str:
        return f"{self.reason} ({self.evidence})" if self.evidence else self.reason


class FleetViewJson(TypedDict):
    running_jobs: int
    protected_jobs: int
    running_gpus: int
    protected_gpus: int
    jobs: list[dict[str, object]]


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
        """Return the unprotected jobs in groups that need the same fix, the most GPUs first."""
        groups: dict[tuple[str, str], list[FleetJob]] = {}
        for job in self.jobs:
            if job.code:
                groups.setdefault((job.code, job.evidence), []).append(job)
        return sorted(groups.values(), key=lambda jobs: (-gpus_of(jobs), -len(jobs)))

    @property
    def headline(self) -> str:
        text = f"{len(self.protected):,} of {len(self.jobs):,} running jobs are protected"
        if gpus_of(self.jobs):
            text += f", with {gpus_of(self.protected):,} of {gpus_of(self.jobs):,} GPUs"
        return text

    def to_json(self) -> FleetViewJson:
        return {
            "running_jobs": len(self.jobs),
            "protected_jobs": len(self.protected),
            "running_gpus": gpus_of(self.jobs),
            "protected_gpus": gpus_of(self.protected),
            "jobs": [asdict(job) for job in self.jobs],
        }


def gpus_of(jobs: Iterable[FleetJob]) -> int:
    return sum(job.gpus for job in jobs)


def combined(*views: FleetView | None) -> FleetView | None:
    """Return one view of all schedulers; None if none has listed its jobs."""
    present_views = [view for view in views if view]
    if not present_views:
        return None
    return FleetView([job for view in present_views for job in view.jobs])
