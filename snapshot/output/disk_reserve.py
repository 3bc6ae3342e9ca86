"""How the disk of the state directory is shared between logs and records."""

from __future__ import annotations

import os
from pathlib import Path

RESERVE = 256 << 20
"""Free bytes that are for records alone; on a small disk, one of :data:`RESERVE_PARTS`."""
RESERVE_PARTS = 4
LARGE_LOGS = "large-logs"
"""Folder beside `jobs`, by which each cw-init finds its owner's other logs."""


def reserve(disk: os.statvfs_result) -> int:
    return min(RESERVE, disk.f_blocks * disk.f_frsize // RESERVE_PARTS)


def init_options(log: Path, status: Path) -> list[str]:
    """For cw-init. Both paths are absolute and free of links."""
    options = [f"--reserve={reserve(os.statvfs(log.parent))}"]
    if status.match("jobs/*/*/*"):
        options.append(f"--large-logs={status.parents[3] / LARGE_LOGS}")
    return options
