"""Deletes the snapshots of unchanged Slurm jobs long after their end. Retention always keeps the newest."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from cw_snapshot.coordinator.policy.fleet.expiry import KEPT, delete_unpinned
from cw_snapshot.coordinator.policy.jobs.documents import SCHEDULES
from cw_snapshot.coordinator.records.owners import of_uid
from cw_snapshot.coordinator.records.slurm.documents import SlurmDocuments
from cw_snapshot.storage.catalog.repository import Repository


def expire(documents: SlurmDocuments, opened: Callable[[], Repository], now: float) -> Iterator[str]:
    """Delete the snapshots and records of jobs that ended over `KEPT` ago. Yield each snapshot's id.

    :param opened: returns the repository; called only if there is something to delete.
    """
    expired = {
        key: record for key, record in documents.ended().items() if now - record.ended > KEPT.total_seconds()
    }
    if not expired:
        return
    repository = opened()
    for key, record in expired.items():
        has_pinned = False
        for step in record.steps:
            owner = of_uid(record.uid)
            has_pinned |= yield from delete_unpinned(repository, step.id, owner, step.adopted, record.ended)
            documents.delete(f"{SCHEDULES}/{step.id}.json")
        if not has_pinned:  # else it expires once it is unpinned
            documents.delete(key)
