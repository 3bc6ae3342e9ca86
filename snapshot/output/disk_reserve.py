"""Reserving room for job records on the state directory's disk, so that logs can't fill it."""

from __future__ import annotations

import os
from pathlib import Path

RESERVE = 256 << 20
"""The free bytes that logs must leave. A small disk reserves at most one of :data:`RESERVE_PARTS` parts."""
RESERVE_PARTS = 4
LARGE_LOGS = "large-logs"
"""Folder beside `jobs`, by which each cw-init finds its owner's other logs."""


def reserve(disk: os.statvfs_result) -> int:
    return min(RESERVE, disk.f_blocks * disk.f_frsize // RESERVE_PARTS)


def init_options(log: Path, status: Path) -> list[str]:
    """Return the options that tell cw-init the reserve. Both paths are absolute and free of links."""
    options = [f"--reserve={reserve(os.statvfs(log.parent))}"]
    if status.match("jobs/*/*/*"):
        options.append(f"--large-logs={status.parents[3] / LARGE_LOGS}")
    return options
