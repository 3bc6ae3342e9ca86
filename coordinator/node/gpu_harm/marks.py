"""The file by which a take tells the node's agent whether it has ended a tree.

The take locks the file for as long as it could cause the tree's death, and writes its harm into it. So the
agent can hold the exit of a task or a pod back for just that long. A lock ends with its holder, so a take
that dies holds nothing back.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.records.jobs.local import JobRecord
from cw_snapshot.coordinator.records.liveness import lock_is_held


def mark_path(record: JobRecord) -> Path:
    """Return the file's path. Each incarnation of the tree has its own."""
    return Path(record.status).with_name("gpu-harm")


@dataclass(frozen=True, slots=True)
class HarmMark:
    is_in_use: bool
    """Whether a take, or the probe after its harm, still works on the tree's GPUs."""
    line: str
    """What the job's owner is told of the harm; empty if there is none, or none yet."""

    @classmethod
    def read(cls, record: JobRecord) -> HarmMark:
        path = mark_path(record)
        with dropping(OSError):
            # In this order, since the line is written before the lock is released.
            is_in_use = path.exists() and bool(lock_is_held(path))
            return cls(is_in_use, path.read_text())
        return cls(is_in_use=False, line="")
