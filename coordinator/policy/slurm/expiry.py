"""Deletes the snapshots of unchanged Slurm jobs that have ended long ago. Retention leaves some."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from datetime import timedelta

from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.policy.jobs.documents import SCHEDULES
from cw_snapshot.coordinator.records.owners import of_uid
from cw_snapshot.coordinator.records.slurm.documents import SlurmDocuments
from cw_snapshot.coordinator.records.slurm.job_record import CLOCK_SKEW
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.catalog.retention_candidates import snapshots_of
from cw_snapshot.storage.errors import SnapshotNotFoundError

KEPT = timedelta(days=7)


def expire(documents: SlurmDocuments, opened: Callable[[], Repository], now: float) -> Iterator[str]:
    """Delete, and yield the id of each deleted snapshot."""
    due = {
        key: record for key, record in documents.ended().items() if now - record.ended > KEPT.total_seconds()
    }
    if not due:
        return
    repository = opened()
    for key, record in due.items():
        has_pinned = False
        for step in record.steps:
            for snapshot in snapshots_of(repository, step.id, of_uid(record.uid)):
                # Somebody may have used the id for another job, or restored this one by hand.
                if not step.adopted - CLOCK_SKEW < snapshot.created.timestamp() < record.ended + CLOCK_SKEW:
                    continue
                has_pinned |= snapshot.pinned
                if not snapshot.pinned:
                    with dropping(SnapshotNotFoundError):
                        repository.delete_snapshot(snapshot.ref)
                        yield snapshot.ref.snapshot
            documents.delete(f"{SCHEDULES}/{step.id}.json")
        if not has_pinned:  # else it expires once it is unpinned
            documents.delete(key)
