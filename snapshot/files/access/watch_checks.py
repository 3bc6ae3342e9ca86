"""Checks that each restored inotify watch is on the file that the job's owner finds at its path."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping

from cw_snapshot._system.libc import LIBC, check
from cw_snapshot.snapshot.files.access.owner import DeniedError, OwnerAccess
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.access.credentials import as_ourselves

_WATCH = re.compile(r"^inotify wd:([0-9a-f]+) (ino:\S+ sdev:\S+)", re.MULTILINE)
_IN_DELETE_SELF = 0x400


def misplaced_watches(access: OwnerAccess, fdinfo: str, paths: Mapping[int, str]) -> Iterator[str]:
    """Yield a message for each restored inotify watch that is not on the file at its expected path, or is on
    one that the job's owner may not read. Call it within :meth:`OwnerAccess.call`.

    To identify the expected file we add a watch on it ourselves and compare the two fdinfo lines, because on
    btrfs and overlayfs stat(2) shows other device and inode numbers than fdinfo.

    :param fdinfo: the text of /proc/PID/fdinfo for the job's inotify descriptor.
    :param paths: the expected path of each watch, by its number (wd).
    """
    with as_ourselves():  # else the inotify instance would count against the owner's limits
        inotify_fd = check(LIBC.inotify_init1(os.O_CLOEXEC), "inotify_init1")
    try:
        for hex_wd, inode_and_device in _WATCH.findall(fdinfo):
            path = paths.get(int(hex_wd, 16))
            if not path:
                continue
            try:
                with access.hold(path, os.R_OK) as handle, as_ourselves():
                    watch = LIBC.inotify_add_watch(inotify_fd, os.fsencode(handle.path), _IN_DELETE_SELF)
                    is_same_file = f" {inode_and_device} " in procfs.fdinfo(os.getpid(), inotify_fd)
                    LIBC.inotify_rm_watch(inotify_fd, watch)
            except DeniedError as denied:
                yield f"{path}: {denied}"
                continue
            except OSError:
                is_same_file = False
            if not is_same_file:
                yield f"{path}: the path led to another file during the restore"
    finally:
        os.close(inotify_fd)
