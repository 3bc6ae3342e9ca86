"""Reads the copies of unchanged jobs' records from their commits (`operations/commits/record_copy.py`)."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Generic, TypeVar

from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.protocol.messages.summary import summary_of
from cw_snapshot.coordinator.records.directory import StateDamagedError
from cw_snapshot.coordinator.records.store.typed import parse_as
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import Commit, SnapshotRef

_Record = TypeVar("_Record")


@dataclass(frozen=True, slots=True)
class RecordInSnapshot(Generic[_Record]):
    record: _Record
    job: str
    """The id of the job that was taken."""
    taken_at: float
    is_save: bool
    cluster: str = ""


def snapshots_by_job(
    repository: Repository, is_wanted: Callable[[str], bool]
) -> dict[str, list[SnapshotRef]]:
    """List the whole repository once, and return the snapshots of the wanted job ids, oldest first."""
    snapshots: dict[str, list[SnapshotRef]] = {}
    for ref in repository.list_snapshots():
        if is_wanted(ref.job):
            snapshots.setdefault(ref.job, []).append(ref)
    return snapshots


def newest_copy(commits: Collection[Commit], form: type[_Record]) -> RecordInSnapshot[_Record] | None:
    """Return the newest copy in one job's commits. Those of release c2abaf65 have none."""
    for commit in sorted(commits, key=lambda commit: commit.created, reverse=True):
        copy = summary_of(commit).get("record_copy")
        with dropping(StateDamagedError, LookupError, TypeError):
            if copy:
                record = parse_as(commit.snapshot, copy["record"], form)
                taken_at = commit.created.timestamp()
                return RecordInSnapshot(record, commit.job, taken_at, copy["is_save"], copy["cluster"])
    return None
