"""Agents of release c2abaf65 report no steps. Slurm lists them, unless their jobs have a step manager."""

from __future__ import annotations

from cw_snapshot.coordinator.config import node_lists
from cw_snapshot.coordinator.records.slurm.step_reports import ReportedSteps
from cw_snapshot.coordinator.schedulers import slurm_queue


def add_listed_steps(reported: ReportedSteps, *options: str) -> None:
    """Add the steps that squeue lists with these options."""
    for job, name, hostlist in slurm_queue.rows(("JobID", "StepID", "Nodes"), "--steps", *options):
        step = name.partition(".")[2]
        if job.isdecimal() and step[:1].isdecimal():
            reported.add(int(job), step, node_lists.parse(hostlist))
