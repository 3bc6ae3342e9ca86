"""Reads the name of a job as people type it for Slurm's commands or for kubectl. Pure."""

from __future__ import annotations

import re
from dataclasses import dataclass

from cw_snapshot.coordinator.records.kubernetes.owners import OWNERS, OWNERS_BY_NAME, VOLCANO_JOB

DEFAULT_NAMESPACE = "default"
_SLURM = re.compile(r"([0-9]{1,10})(?:_([0-9]{1,10}))?(?:\.(batch|[0-9]{1,10}))?")
_WORKLOAD = re.compile(r"([A-Za-z]+)(\.[a-z0-9.-]+)?/([a-z0-9][a-z0-9.-]{0,252})(?:/([a-z0-9-]{1,63}))?")
_NAMESPACE = re.compile(r"[a-z0-9][a-z0-9-]{0,62}")
_KINDS = {
    spelling: kind
    for kind in (*OWNERS_BY_NAME, "RayJob", "Pod")
    for spelling in (kind.lower(), f"{kind.lower()}s")
} | {owner.short_name: owner.name for owner in OWNERS if owner.short_name}


@dataclass(frozen=True, slots=True)
class SlurmName:
    number: int
    """The job's, or with `task` its array's."""
    task: int | None = None
    step: str = ""
    """A step's number or `batch`; empty for the whole job."""

    @property
    def job(self) -> str:
        """The name without its step, as `squeue` shows it."""
        return str(self.number) if self.task is None else f"{self.number}_{self.task}"

    def __str__(self) -> str:
        return f"{self.job}.{self.step}" if self.step else self.job


@dataclass(frozen=True, slots=True)
class WorkloadName:
    namespace: str
    kind: str
    name: str
    part: str = ""
    """An index or a group of pods that is saved apart from the workload's others."""

    def __str__(self) -> str:
        return "/".join(filter(None, (self.kind, self.name, self.part)))


SchedulerName = SlurmName | WorkloadName


def is_namespace(text: str) -> bool:
    return bool(_NAMESPACE.fullmatch(text))


def parse_job_name(text: str, namespace: str = "") -> SchedulerName | None:
    """Return the scheduler's name that `text` spells, or None if it can only be an id of ours.

    :param namespace: that of a workload; by default `default`.
    """
    text = text.strip()
    slurm = _SLURM.fullmatch(text)
    if slurm:
        number, task, step = slurm.groups("")
        return SlurmName(int(number), int(task) if task else None, str(int(step)) if step.isdigit() else step)
    workload = _WORKLOAD.fullmatch(text)
    if workload is None:
        return None
    kind, group, name, part = workload.groups("")
    if group.endswith(".volcano.sh"):
        kind = VOLCANO_JOB.name
    # `llama/2026` is one of our jobs, with the beginning of a snapshot's id.
    if kind.lower() not in _KINDS and name[0].isdigit():
        return None
    return WorkloadName(namespace or DEFAULT_NAMESPACE, _KINDS.get(kind.lower(), kind), name, part)


def split_snapshot(text: str) -> tuple[str, str]:
    """Split `JOB[@SNAPSHOT]`. The second part is empty if there is none."""
    job, _, snapshot = text.partition("@")
    return job.strip(), snapshot.strip()
