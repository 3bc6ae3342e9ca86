"""Which of a job's temporary files a take stores, and which it copies in the pause. No I/O."""

from __future__ import annotations

import stat
from collections.abc import Container, Iterable

from cw_snapshot.snapshot.files.temporary.listing import ListedEntry
from cw_snapshot.snapshot.files.temporary.ownership import COMPILE_CACHE

MOST_BYTES = 256 << 20
IN_PAUSE_BYTES = 64 << 20
IN_PAUSE_FILES = 1024


def is_dispensable(path: str) -> bool:
    """Return whether the job can do without a file or folder."""
    return bool(COMPILE_CACHE.match(path)) and not path.endswith(".h")


def may_change_unnoticed(entry: ListedEntry, tmpfs_devices: Container[int]) -> bool:
    """Return whether only a copy made in the pause is sure to be right. On a tmpfs, a write through a mapping
    need not change a file's times.
    """
    can_be_mapped = stat.S_ISREG(entry.stat.st_mode) and entry.stat.st_size > 0
    return can_be_mapped and entry.stat.st_dev in tmpfs_devices


def fitting_the_pause(entries: Iterable[ListedEntry]) -> list[ListedEntry]:
    return within_budget(entries, IN_PAUSE_BYTES)[:IN_PAUSE_FILES]


def within_budget(entries: Iterable[ListedEntry], budget: int) -> list[ListedEntry]:
    chosen = []
    for entry in entries:
        if entry.stat.st_size <= budget:
            budget -= entry.stat.st_size
            chosen.append(entry)
    return chosen
