"""Finds an unchanged job, running or ended, by its scheduler's name.

It reads only the records of the jobs that have had this name, whatever the size of the fleet and of its
history (P12), and does not ask the scheduler.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.records.kubernetes.documents import PodRunDocuments
from cw_snapshot.coordinator.records.kubernetes.run_record import InheritedWork, PodRunRecord
from cw_snapshot.coordinator.records.names.parsing import SchedulerName, SlurmName, WorkloadName
from cw_snapshot.coordinator.records.owners import of_uid
from cw_snapshot.coordinator.records.slurm.documents import SlurmDocuments, name_of
from cw_snapshot.coordinator.records.slurm.job_record import SlurmJobRecord
from cw_snapshot.coordinator.records.store.opening import open_store
from cw_snapshot.snapshot.runtimes.slurm_tasks import BATCH


@dataclass(frozen=True, slots=True)
class JobPart:
    """One of our jobs: a step of a Slurm job or a generation of a workload, from one start at its top."""

    id: str
    name: str
    """For people: the job's name, with the step's number if it has several."""
    runs: bool
    since: float = 0
    until: float = math.inf
    """Its snapshots are from between these times. Outside them, another job may have had the id."""
    is_given_up: bool = False
    """Whether the job has started from the top in its place."""
    inherited: InheritedWork | None = None
    """Of a workload that has resumed a snapshot under this id by `cw-snapshot/from`."""


@dataclass(frozen=True, slots=True)
class NamedJob:
    name: str
    """As its scheduler shows it: `370007`, `370007_4` or `Job/train`."""
    owner: str
    """`uid:N` or `kubernetes:NAMESPACE`."""
    has_ended: bool
    parts: Sequence[JobPart]
    """Oldest first. Empty if nothing of the job was ever adopted."""
    slurm: SlurmJobRecord | None = None
    run: PodRunRecord | None = None
    earlier: Sequence[NamedJob] = ()
    """The owner's other jobs that have had this name, newest first."""


def resolve_job(name: SchedulerName, settings: Settings, owner: str | None = None) -> NamedJob | None:
    """Return the newest job of this name, or None if the cluster's store has no record of one.

    :param owner: ignore the jobs of all others.
    :raises ClusterStoreUnreachableError: as do the two functions below.
    """
    if isinstance(name, SlurmName):
        return resolve_slurm(name, SlurmDocuments(open_store(settings)), owner)
    if owner not in (None, f"kubernetes:{name.namespace}"):
        return None
    return resolve_workload(name, PodRunDocuments.of(settings))


def resolve_slurm(name: SlurmName, documents: SlurmDocuments, owner: str | None = None) -> NamedJob | None:
    """As :func:`resolve_job`. An array's own number stands for the task that has it as its `JobId`."""
    records = [record for record in documents.named(name.job) if owner in (None, of_uid(record.uid))]
    return _newest([_of_slurm(record, name.step) for record in records])


def resolve_workload(name: WorkloadName, documents: PodRunDocuments) -> NamedJob | None:
    """As :func:`resolve_job`. A LeaderWorkerSet's name stands for its group, if it has only one."""
    records = documents.named(name.namespace, str(name))
    if name.kind == "LeaderWorkerSet" and not name.part and not documents.named(name.namespace, f"{name}/1"):
        records = documents.named(name.namespace, f"{name}/0")
    return _newest([_of_run(record) for record in records])


def _newest(jobs: Sequence[NamedJob]) -> NamedJob | None:
    if not jobs:
        return None
    newest, *others = jobs
    return replace(newest, earlier=[job for job in others if job.owner == newest.owner])


def _of_slurm(record: SlurmJobRecord, wanted_step: str) -> NamedJob:
    name = name_of(record)
    # Many scripts are adopted before their first srun, and given up then.
    numbers = {step.step for step in record.steps if (step.step, step.state) != (BATCH, "abandoned")}
    has_nodes = not (record.ended or record.is_over)
    running_ids = {step.id for step in record.running if has_nodes}
    parts = [
        JobPart(
            step.id,
            f"{name}.{step.numbers[0]}" if wanted_step or numbers - {step.step} else name,
            step.id in running_ids,
            step.adopted,
            record.ended or math.inf,
            step.state == "abandoned",
        )
        for step in sorted(record.steps, key=lambda step: step.adopted)
        if wanted_step in ("", *step.numbers)
    ]
    shown = f"{name}.{wanted_step}" if wanted_step else name
    return NamedJob(shown, of_uid(record.uid), bool(record.ended), parts, slurm=record)


def _of_run(record: PodRunRecord) -> NamedJob:
    title = record.run.title
    generation = record.generation
    abandoned = sorted(record.abandoned.items(), key=lambda job_and_time: job_and_time[1])
    # `PodRunRecord.anew` without a reason
    is_left = generation.since in record.abandoned.values() and record.request.stage != "asked"
    is_closed = generation.state == "starting" and is_left and not generation.why_anew
    has_ended = is_closed or bool(record.ended_at) or record.has_completed or generation.state == "ended"
    parts = [
        JobPart(job, title, runs=False, until=until, is_given_up=True, inherited=record.inherited.get(job))
        for job, until in abandoned
    ]
    if generation.state != "starting":
        parts.append(JobPart(record.job, title, runs=not has_ended, inherited=generation.inherited))
    elif is_closed and parts:
        parts[-1] = replace(parts[-1], is_given_up=False)
    return NamedJob(title, f"kubernetes:{record.run.namespace}", has_ended, parts, run=record)
