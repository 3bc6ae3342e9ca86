"""Chooses the scheduler of a job's nodes."""

from __future__ import annotations

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import slurm_allocation
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.coordinator.schedulers.membership import Membership
from cw_snapshot.coordinator.schedulers.plain import PlainScheduler
from cw_snapshot.coordinator.schedulers.scheduler import Scheduler
from cw_snapshot.coordinator.schedulers.slurm import SlurmScheduler


def scheduler_of(job: ClusterJob, settings: Settings) -> Scheduler:
    """Return the scheduler of a job's nodes: Slurm, or a stand-in that reads the cluster file. Use one object
    throughout a recovery or migration, since it remembers which nodes it has acquired.

    :raises ClusterFileError: the cluster file, or its `node_states`, can't be used.
    """
    plain = PlainScheduler(job, Membership.of(settings))
    if settings.ask_slurm and slurm_allocation.JOB_LABEL in job.labels:
        return SlurmScheduler(plain, settings.spare_timeout)
    return plain
