"""Deletes the snapshots and records of runs that nothing will resume."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial

from cw_snapshot.coordinator.policy.fleet.expiry import KEPT, delete_unpinned
from cw_snapshot.coordinator.policy.kubernetes.view import PUBLISH_SECONDS
from cw_snapshot.coordinator.records.kubernetes.documents import PodRunDocuments
from cw_snapshot.coordinator.records.kubernetes.run_record import PodRunRecord
from cw_snapshot.coordinator.schedulers.kubernetes.unchanged.runs import ReadOwner, is_over
from cw_snapshot.storage.catalog.repository import Repository


def expire_runs(
    documents: PodRunDocuments, read: ReadOwner, opened: Callable[[], Repository], now: float
) -> Iterator[str]:
    """Delete, and yield the id of each deleted snapshot. A suspended run keeps its snapshots."""
    for takes in documents.takes():
        if now - takes.at > 2 * PUBLISH_SECONDS:
            documents.publish_takes(takes.job, None)
    for record in documents.runs():
        run = record.run
        expired = set()
        for job, since in record.abandoned.items():
            if now - since > KEPT.total_seconds():
                has_pinned = yield from delete_unpinned(
                    opened(), job, f"kubernetes:{run.namespace}", 0, since
                )
                if not has_pinned:  # else it expires once it is unpinned
                    expired.add(job)
        tidy = partial(_tidied, expired=expired, is_ended=is_over(run, read), now=now)
        if tidy(record) != record:
            documents.change(run.namespace, run.name, tidy)


def _tidied(
    record: PodRunRecord | None, *, expired: set[str], is_ended: bool, now: float
) -> PodRunRecord | None:
    if record is None:
        return None
    if is_ended and record.generation.may_have_snapshot:
        record = record.anew(now)
    abandoned = {job: since for job, since in record.abandoned.items() if job not in expired}
    return replace(record, abandoned=abandoned) if abandoned or not is_ended else None
