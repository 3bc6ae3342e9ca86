"""Reads Slurm's jobs and our records of them, so that the status views can count which are protected."""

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
    has_rules = fleet and fleet.rules
    uses_slurm = has_rules or (settings.ask_slurm and slurm_queue.is_configured())
    if not uses_slurm:
        return None
    return SlurmFacts(slurm_queue.active_jobs(), fleet or FleetDocument(), documents.jobs() if fleet else {})


def note_allocations(nodes: Mapping[str, NodeOverview], queue: Iterable[SqueueJob]) -> None:
    """Add to each node the Slurm jobs that hold it. Such a node is no free spare."""
    for job in queue:
        if not job.holds_nodes:
            continue
        for name in nodes.keys() & job.nodes:
            nodes[name].slurm_jobs.append(job.name)
