"""Finds the steps of Slurm's jobs, from the reports of their agents."""

from __future__ import annotations

from collections.abc import Iterable

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.slurm_steps import survey_steps
from cw_snapshot.coordinator.config import node_lists
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.records.slurm.job_record import SlurmJobRecord
from cw_snapshot.coordinator.records.slurm.step_reports import ReportedSteps
from cw_snapshot.coordinator.records.store.interface import ClusterStore
from cw_snapshot.coordinator.schedulers.slurm_queue import SqueueJob
from cw_snapshot.snapshot.runtimes.slurm_tasks import BATCH

UNKNOWN_STEP = "unknown"
"""Stands for whatever runs on the nodes that have no recent report."""


def steps_of_fleet(store: ClusterStore, cluster: Cluster, records: Iterable[SlurmJobRecord]) -> ReportedSteps:
    """Return the steps of all jobs. A running step of these `records` is missing only if it has ended."""
    steps = ReportedSteps.read(store, runtime.time())
    attempts = [(record, node_lists.parse(record.nodes)) for record in records if not record.is_over]

    # A step may have been restored before its nodes have reported it, and the store may have lost a report.
    missing = {
        f"{record.number}.{step.step}": (record.uid, nodes)
        for record, nodes in attempts
        for step in record.running
        if step.step != BATCH and step.step not in steps.of_job(record.number, nodes)
    }
    surveys = survey_steps(cluster, missing) if missing else {}
    for name, survey in surveys.items():
        number, _, step = name.partition(".")
        steps.add(int(number), step, [*survey.nodes, *survey.silent])
    return steps


def steps_of_job(store: ClusterStore, job: SqueueJob) -> dict[str, list[str]]:
    """Return the nodes of each step of one job, as they were a few seconds ago, and of `UNKNOWN_STEP`."""
    steps = ReportedSteps.read(store, runtime.time(), job.nodes)
    steps.add(job.number, UNKNOWN_STEP, steps.unreported(job.nodes))
    return steps.of_job(job.number, job.nodes)
