"""Deletes the snapshots of an unchanged job (one that knows nothing of cw-snapshot) long after its end.

Retention would not do that, since it always keeps a job's newest good snapshot.
"""

from __future__ import annotations

from collections.abc import Generator

from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.protocol.messages.summary import summary_of
from cw_snapshot.coordinator.records.slurm.job_record import CLOCK_SKEW
from cw_snapshot.storage.catalog.pins import delete_unless_pinned
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.catalog.retention_candidates import snapshots_of
from cw_snapshot.storage.errors import SnapshotNotFoundError
from cw_snapshot.storage.format.commit import Commit


def is_by_policy(commit: Commit) -> bool:
    """Return whether a snapshot is of an unchanged job, and was taken by a policy or at a notice."""
    return summary_of(commit).get("by_policy") is True


def delete_unpinned(
    repository: Repository, job: str, owner: str, began: float, ended: float, is_early: bool = False
) -> Generator[str, None, bool]:
    """Delete the job's snapshots that were made between `began` and `ended`, in seconds since 1970.

    Yield the id of each deleted snapshot. Return whether a snapshot is left that is to expire later.

    :param is_early: the job has succeeded less than a week ago. What a person has taken stays that long.
    """
    has_left = False
    for snapshot in snapshots_of(repository, job, owner):
        # Somebody may have used the id for another job, or restored this one by hand.
        if not began - CLOCK_SKEW < snapshot.created.timestamp() < ended + CLOCK_SKEW:
            continue
        with dropping(SnapshotNotFoundError):
            is_due = not is_early or is_by_policy(repository.read_commit(snapshot.ref))
            if is_due and delete_unless_pinned(repository, snapshot.ref):
                yield snapshot.ref.snapshot
            else:
                has_left = True
    return has_left
