"""Finds the files that a job has locked, and tests whether any process has locked a file now."""

from __future__ import annotations

import fcntl
import os
import struct
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.files.records import FileRecord
from cw_snapshot.snapshot.kernel.access.roots import Root
from cw_snapshot.snapshot.kernel.access.trusted_paths import open_path

KEY: Final = "locked_files"
"""The key in a tree's metadata for the paths of the files that the job had locked. Older snapshots
lack it.
"""
FLOCK = struct.Struct("hhqqi4x")
"""Packs and unpacks the `struct flock` of fcntl(2)'s file locks: type, whence, start, length, pid."""


def locked_paths(folder: Path, files: Iterable[FileRecord]) -> list[str]:
    """Return the paths of those `files` on which the job holds any lock, according to criu's images in
    `folder`.
    """
    holders: dict[int, set[int]] = {}
    for lock in images.locks(folder):
        holders.setdefault(lock.pid, set()).add(lock.fd)
    locked: set[int] = set()
    for ns_pid, fds in holders.items():
        locked.update(entry.id for entry in images.descriptors(folder, ns_pid) if entry.fd in fds)
    return sorted({record.path for record in files if record.id in locked})


def is_locked(path: str, root: Root) -> bool:
    """Return whether a process has locked any byte of a regular file, as SQLite and LMDB do with the file
    that lists a database's readers. True if that can't be found out.
    """
    try:
        with open_path(path, root) as file:
            fd = os.open(file.path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        try:
            whole_file = FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0)
            conflict = fcntl.fcntl(fd, fcntl.F_OFD_GETLK, whole_file)
        finally:
            os.close(fd)
    except OSError:
        return True
    lock_type, *_ = FLOCK.unpack(conflict)
    return bool(lock_type != fcntl.F_UNLCK)
