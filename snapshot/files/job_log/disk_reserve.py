"""Reserving room for job records on the state directory's disk, so that logs can't fill it."""

from __future__ import annotations

import os
from pathlib import Path

RESERVE = 256 << 20
"""The free bytes that job logs must leave on the state directory's disk. On a small disk it is less: the
disk's size divided by :data:`RESERVE_PARTS`.
"""
RESERVE_PARTS = 4
LARGE_LOGS = "large-logs"
"""The name of the folder in the state directory where each cw-init registers its job's log once that is
large. There it finds the other large logs of the same owner, which compete for the disk's free space.
"""


def reserve(disk: os.statvfs_result) -> int:
    return min(RESERVE, disk.f_blocks * disk.f_frsize // RESERVE_PARTS)


def init_options(log: Path, status: Path) -> list[str]:
    """Return the options that tell cw-init how much disk space the job's log must leave free. `log` and
    `status`, the job's log and exit status files, must be absolute paths without symbolic links.
    """
    options = [f"--reserve={reserve(os.statvfs(log.parent))}"]
    if status.match("jobs/*/*/*"):
        state_directory = status.parents[3]
        options.append(f"--large-logs={state_directory / LARGE_LOGS}")
    return options
