"""Whoever hands out a cluster's nodes: their states, spares, and draining (docs/guides/failures.md)."""

from __future__ import annotations

from cw_snapshot.coordinator import slurm_allocation
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.coordinator.schedulers.plain import PlainScheduler
from cw_snapshot.coordinator.schedulers.scheduler import NodeState, NoSparesError, Scheduler
from cw_snapshot.coordinator.schedulers.slurm import SlurmScheduler
from cw_snapshot.coordinator.settings import Settings

__all__ = ["NoSparesError", "NodeState", "Scheduler", "scheduler_of"]


def scheduler_of(job: ClusterJob, settings: Settings) -> Scheduler:
    """The scheduler of a job's nodes. Use one object for all calls of a recovery or a move.

    :raises SettingsError: the cluster file's `spares` or `node_states` can't be used.
    """
    plain = PlainScheduler.of(job, settings)
    if settings.ask_slurm and slurm_allocation.JOB_LABEL in job.labels:
        return SlurmScheduler(plain, settings.spare_timeout)
    return plain
