"""The part of `cluster import` for unchanged Slurm jobs, whose records the leading policy runner rebuilds."""

from __future__ import annotations

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.records.slurm.documents import SlurmDocuments
from cw_snapshot.coordinator.records.store.opening import open_store
from cw_snapshot.coordinator.records.store_check import withdraw_check


def doubt_records(settings: Settings) -> None:
    """Note that the store may be from a backup. Nothing else tells an attempt that it has missed from one in
    which nothing has run, as after a failed prolog.
    """
    documents = SlurmDocuments(open_store(settings))
    for record in documents.jobs().values():
        documents.change(record, lambda stored: setattr(stored, "is_doubtful", True))
    withdraw_check(documents.store)
