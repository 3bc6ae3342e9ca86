"""Finds out whether another process has a file open or mapped, before a restore cuts or replaces it.

The answer holds for this node and this instant only. The kernel grants a write lease only while nobody else
has the file open, and counts a mapping as that (fcntl(2)). Network file systems grant none, so for them, and
to name the process, /proc is searched.
"""

from __future__ import annotations

import errno
import fcntl
import os
import signal
import time
from contextlib import suppress

from cw_snapshot.snapshot.files.contents import NODE_LOCAL, devices_below
from cw_snapshot.snapshot.kernel import holders, procfs
from cw_snapshot.snapshot.kernel.access.roots import Root
from cw_snapshot.snapshot.kernel.access.trusted_paths import PathHandle, open_path

_TRIES = 10
_BETWEEN_TRIES = 0.05
"""The restores of the job's other trees on this node may be reading the file."""


def user_of(path: str, root: Root) -> str:
    """Return a process that has a regular file open or mapped, as a text; "" if there is none."""
    user = ""
    for attempt in range(_TRIES):
        time.sleep(_BETWEEN_TRIES if attempt else 0)
        with suppress(FileNotFoundError), open_path(path, root) as file:
            is_free = _grants_lease(file, root)
            is_last = attempt == _TRIES - 1
            if is_free is None or (is_last and not is_free):
                user = _search(path, file) or ("" if is_free is None else "another process")
            if is_free or (is_free is None and not user):
                return ""
    return user


def _grants_lease(file: PathHandle, root: Root) -> bool | None:
    """Return None if a lease says nothing here."""
    if file.stat.st_dev not in devices_below(root, NODE_LOCAL):
        return None
    try:
        with file.path.open("rb", buffering=0) as opened:
            fcntl.fcntl(opened, fcntl.F_SETSIG, signal.SIGURG)  # SIGIO would kill us
            fcntl.fcntl(opened, fcntl.F_SETLEASE, fcntl.F_WRLCK)
    except OSError as error:
        return False if error.errno == errno.EAGAIN else None
    return True


def _search(path: str, file: PathHandle) -> str:
    own_pid = os.getpid()
    for holder in holders.of_file(path, file.stat):
        if holder.pid != own_pid:
            return f"pid {holder.pid} ({holder.comm})"
    # The folder's path differs in another mount namespace.
    suffix = path[path.rindex("/") :]
    for pid in (int(name) for name in os.listdir(procfs.PROC) if name.isdigit()):
        with suppress(procfs.ProcessGoneError, OSError):
            mappings = procfs.mappings(pid)
            if any(
                mapping.inode == file.stat.st_ino and mapping.name.endswith(suffix) for mapping in mappings
            ):
                return f"pid {pid} ({procfs.read_stat(pid).comm})"
    return ""
