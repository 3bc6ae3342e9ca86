"""Marker files that say what becomes of a container after its tree has ended. They lie beside the file with
the tree's exit status.

In a rollback, a container stays alive while its tree is ended and restored from a snapshot. See "Rollbacks"
in docs/internals/standby.md.

    rollback.json    the tree is ended for a rollback; has that rollback's options (the *order*)
    stayed           the tree has ended, and its standby waits for a restore
    left             the tree has ended here because of a migration or an eviction
    stopped          a user has stopped the job

A rollback may be followed by a *same-step replay*, which brings the restored job forward to the training step
at which it failed (docs/internals/same-step.md). Its report is in `replay.json`, in the job's folder for
tree 0.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any, TypedDict

from cw_snapshot.coordinator.protocol.messages.topics import RollbackOrder
from cw_snapshot.coordinator.records.directory import make_private_dir, read_json, write_json
from cw_snapshot.coordinator.records.jobs.local import JobRecord, tree_store
from cw_snapshot.coordinator.records.jobs.standbys import pid_of, process_key
from cw_snapshot.snapshot.kernel import procfs

_ORDER = "rollback.json"
_STAYED = "stayed"
_LEFT = "left"
_STOPPED = "stopped"
_REPLAY = "replay.json"


class _ReplayFileJson(TypedDict):
    leader: str
    report: dict[str, Any] | None
    """The fields of a `SameStepReport`."""


def order_rollback(record: JobRecord, order: RollbackOrder) -> None:
    """Note that a tree's end is no failure of the job, and that the tree is to be restored."""
    write_json(Path(record.status).with_name(_ORDER), order, durable=False)


def rollback_order(record: JobRecord) -> RollbackOrder | None:
    """Return the order for a tree's rollback, or None if no rollback is due. The order is empty if none was
    given, but the tree's standby waits for a restore.
    """
    order: RollbackOrder | None = read_json(Path(record.status).with_name(_ORDER))
    return {} if order is None and has_stayed(record) else order


def mark_stayed(record: JobRecord) -> None:
    """Note that a tree has ended, and that its standby waits for it to be restored."""
    Path(record.status).with_name(_STAYED).touch()


def mark_left(record: JobRecord) -> None:
    """Note that a tree has ended here only for a migration or an eviction. This outlasts its standby."""
    Path(record.status).with_name(_LEFT).touch()


def has_left(record: JobRecord) -> bool:
    return Path(record.status).with_name(_LEFT).exists()


def mark_job_stopped(record: JobRecord) -> None:
    """Note that a user stops the job of a tree in a container.

    The job's record says so too. But without a cluster store that is on one node, which may die.
    """
    if record.standby:
        Path(record.status).with_name(_STOPPED).touch()


def is_job_stopped(record: JobRecord) -> bool:
    return Path(record.status).with_name(_STOPPED).exists()


def save_replay_outcome(state_dir: Path, job: str, report: dict[str, Any] | None) -> None:
    """Save the report of a same-step replay that this process leads, for `cw-snapshot recover` to read.

    :param report: None while the replay is still running.
    """
    leader = process_key(os.getpid(), procfs.read_stat(os.getpid()).starttime)
    folder = make_private_dir(tree_store(state_dir, 0).folder(job))
    write_json(folder / _REPLAY, _ReplayFileJson(leader=leader, report=report), durable=False)


def replay_outcome(state_dir: Path, job: str) -> dict[str, Any] | None:
    """Return the report that :func:`save_replay_outcome` has saved, or None while the replay is running. If
    the replay has not begun or its leader has died, return a report with only a `reason`.
    """
    document: _ReplayFileJson | None = read_json(tree_store(state_dir, 0).folder(job) / _REPLAY)
    if document is None:
        return {"reason": "rank 0's container has not begun a same-step replay"}
    if document["report"] is None and not pid_of(document["leader"]):
        return {
            "reason": (
                "the agent of rank 0 has ended before the same-step replay was verified; see the job's log"
            )
        }
    return document["report"]


def has_stayed(record: JobRecord) -> bool:
    return Path(record.status).with_name(_STAYED).exists()
