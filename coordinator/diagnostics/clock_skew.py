"""Warn about clock skew. It does not affect snapshot order, but it misleads readers and daily retention
rules."""

from __future__ import annotations

from contextlib import suppress
from datetime import UTC, datetime

from cw_snapshot.errors import CwError
from cw_snapshot.storage.catalog.order import clock_notes, in_order
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import snapshot_time


def notes_of_job(repository: Repository, job: str, only: str = "") -> list[str]:
    """Return a warning for each snapshot of a job whose time can't be right, or `only` for that one."""
    now = datetime.now(UTC)
    commits, _ = repository.read_commits(repository.list_snapshots(job))
    return clock_notes(in_order(commits, now), now, only)


def notes_of_take(repository: Repository, job: str, snapshot: str) -> list[str]:
    """Return the clock warnings about a new snapshot. Never raises, because the snapshot is already
    durable.
    """
    with suppress(CwError):
        # An id holds its take's time, and listing ids costs one request. Read the commits only if an earlier
        # snapshot seems newer than this one.
        own_time = snapshot_time(snapshot)
        latest_time = max(snapshot_time(ref.snapshot) for ref in repository.list_snapshots(job))
        if own_time < latest_time:
            return notes_of_job(repository, job, only=snapshot)
    return []
