"""Determines when an unchanged modification time proves that a file is unchanged.

A write sets the time before it changes a byte, but to a clock that advances in steps: a second write within
the step leaves no trace. A store through a mapping sets it only if the page was write-protected, which it is
until the first store and again after each writeback (mm/filemap.c, filemap_page_mkwrite).

For a file that is written in place, the time counts only if every later change must show in it (`settled` in
the record):

- The job ends with the take; or the time is at least a clock tick old at the stop (a second more where times
  are whole seconds).
- If the file is mapped, its pages must be write-protected too: the job never stored to it, or the time has
  not changed since an fdatasync before the pause.
"""

from __future__ import annotations

import os
import stat
import time
from collections.abc import Collection, Iterable
from contextlib import suppress

from cw_snapshot.snapshot.kernel.access.roots import Root
from cw_snapshot.snapshot.kernel.access.trusted_paths import open_path

SECOND = 10**9
_TICK = 20 * 10**6
"""One second and a generous kernel tick, in nanoseconds: the margins by which an mtime may lag the clock. It
lags by up to a tick (time(7)), and some file systems keep only whole seconds.
"""
WRITE_PROTECTING = ("ext2", "ext3", "ext4", "xfs", "btrfs", "nfs", "nfs4")
"""The types of file system on which fdatasync is known to write-protect a file's mapped pages, so that the
next store through a mapping updates its mtime.
"""
_WRITTEN_BACK = 60 * SECOND
"""The age of an mtime, in nanoseconds, after which we assume that the file has no dirty pages for fdatasync
to write. It is twice the default of vm.dirty_expire_centisecs.
"""
_FLUSHED_BYTES = 256 << 20
"""The limit on the total size of the recently written mapped files on which a take calls fdatasync before the
pause. It bounds how long the take waits for the disk.
"""

FileVersion = tuple[int, int, int]
"""A file's device, inode and modification time."""


def is_past(file_time_ns: int, now_ns: int) -> bool:
    """Return whether a file's mtime or ctime is so far before `now_ns` that any later change is sure to give
    it a different one, despite the coarse clock of file systems.
    """
    margin_ns = _TICK
    if file_time_ns % SECOND == 0:  # the file system may keep only whole seconds
        margin_ns += SECOND
    return file_time_ns + margin_ns < now_ns


def is_written_back(file_time_ns: int, now_ns: int) -> bool:
    """Return whether a file's last change is so long ago that it is complete, and its pages are clean."""
    return now_ns - file_time_ns >= _WRITTEN_BACK


def write_protect(mapped: Iterable[str], root: Root, devices: Collection[int]) -> set[FileVersion]:
    """Call fdatasync on mapped files, which write-protects their pages, so that the next store updates their
    mtime. Returns each protected file's device, inode and mtime. A file that still has these in the pause
    can't change unnoticed afterwards.

    :param devices: device numbers of the file systems in :data:`WRITE_PROTECTING`.
    """
    protected = set()
    budget = _FLUSHED_BYTES
    for path in sorted(mapped):
        with suppress(OSError), open_path(path, root) as file:
            file_stat = file.stat
            now_ns = time.time_ns()
            if file_stat.st_dev not in devices or not stat.S_ISREG(file_stat.st_mode):
                continue
            dirty_bytes = 0 if is_written_back(file_stat.st_mtime_ns, now_ns) else file_stat.st_size
            if dirty_bytes <= budget and is_past(file_stat.st_mtime_ns, now_ns):
                budget -= dirty_bytes
                fd = os.open(file.path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
                try:
                    os.fdatasync(fd)
                finally:
                    os.close(fd)
                protected.add((file_stat.st_dev, file_stat.st_ino, file_stat.st_mtime_ns))
    return protected
