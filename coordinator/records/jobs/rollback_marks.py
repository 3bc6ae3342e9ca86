"""The files, beside the exit status of a tree in a container, that say what becomes of that container after
the tree's end. See "Rollbacks" in docs/internals/standby.md.
"""

from __future__ import annotations

from pathlib import Path

from cw_snapshot.coordinator.protocol.messages.topics import RollbackOrder
from cw_snapshot.coordinator.records.jobs.local import JobRecord
from cw_snapshot.coordinator.state import read_json, write_json

_ORDER, _STAYED, _LEFT = "rollback.json", "stayed", "left"


def order_rollback(record: JobRecord, order: RollbackOrder) -> None:
    """Note that a tree's end is no failure of the job, and that the tree is to be restored."""
    write_json(Path(record.status).with_name(_ORDER), order, durable=False)


def rollback_order(record: JobRecord) -> RollbackOrder | None:
    """Return what was declared for a tree's rollback; None if none is due."""
    order: RollbackOrder | None = read_json(Path(record.status).with_name(_ORDER))
    return {} if order is None and has_stayed(record) else order


def mark_stayed(record: JobRecord) -> None:
    """Note that a tree has ended, and that its standby waits for it to be restored."""
    Path(record.status).with_name(_STAYED).touch()


def mark_left(record: JobRecord) -> None:
    """Note that a tree has ended here only because it has migrated. This outlasts its standby."""
    Path(record.status).with_name(_LEFT).touch()


def has_left(record: JobRecord) -> bool:
    return Path(record.status).with_name(_LEFT).exists()


def has_stayed(record: JobRecord) -> bool:
    return Path(record.status).with_name(_STAYED).exists()
