"""Reads what `cluster status` and the status page need to count the protected among Slurm's jobs."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from cw_snapshot.coordinator.admin.status.outages import NodeOverview
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.records.slurm.documents import SlurmDocuments
from cw_snapshot.coordinator.records.slurm.fleet_rules import FleetDocument
from cw_snapshot.coordinator.records.slurm.job_record import SlurmJobRecord
from cw_snapshot.coordinator.records.store.opening import open_store
from cw_snapshot.coordinator.schedulers import slurm_queue
from cw_snapshot.coordinator.schedulers.slurm_queue import SqueueJob


@dataclass(frozen=True, slots=True)
class SlurmFacts:
    queue: list[SqueueJob]
    fleet: FleetDocument
    records: dict[int, SlurmJobRecord]


def read_slurm(settings: Settings, *, store_usable: bool) -> SlurmFacts | None:
    """Ask Slurm once; None if this cluster has none.

    :raises CwError: Slurm or the store does not answer.
    """
    if settings.cluster is None:
        return None
    documents = SlurmDocuments(open_store(settings))
    fleet = documents.fleet() if store_usable else None
    if not ((fleet and fleet.rules) or (settings.ask_slurm and slurm_queue.is_configured())):
        return None
    return SlurmFacts(slurm_queue.active_jobs(), fleet or FleetDocument(), documents.jobs() if fleet else {})


def note_allocations(nodes: Mapping[str, NodeOverview], queue: Iterable[SqueueJob]) -> None:
    """A node that Slurm has given to a job is no free spare."""
    for job in (job for job in queue if job.holds_nodes):
        for name in nodes.keys() & job.nodes:
            nodes[name].slurm_jobs.append(job.name)
