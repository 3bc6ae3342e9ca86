"""Checks whether a recorded process is still running.

A pid is valid in only one pid namespace. If containers share a state directory, or a job asks about itself,
records name pids in namespaces that we can't see. Then the only evidence is a lock, which is released when
its holder exits.
"""

from __future__ import annotations

import fcntl
import os
from contextlib import suppress
from pathlib import Path

from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.procfs import own_pid_namespace

RUNNING_LOCK = "running"
"""The file beside a job's status file that its cw-init keeps locked while it lives."""


def pid_namespace_of(pid: int) -> int:
    """Return the inode of a process's pid namespace, or 0 if the process has just exited."""
    with suppress(procfs.ProcessGoneError, PermissionError):
        return procfs.namespace(pid, "pid")
    return 0


def is_our_pid_namespace(space: int) -> bool:
    """Return whether `space` is the inode of our pid namespace. Old records have 0, which counts as ours."""
    return space in (0, own_pid_namespace())


def process_alive(pid: int, starttime: int, boot: str, space: int = 0) -> bool:
    """Return whether a process runs, as far as we can see. A pid alone proves nothing: start time, boot id
    and pid namespace tell whether it is still the same.
    """
    return boot == procfs.boot_id() and is_our_pid_namespace(space) and procfs.is_running(pid, starttime)


def init_holds_lock(status: Path) -> bool | None:
    """Return whether the cw-init that will write this status file is alive, in any pid namespace.

    Return None if there is no lock file, as in older versions.
    """
    return lock_is_held(status.with_name(RUNNING_LOCK))


def lock_is_held(lock: Path) -> bool | None:
    """Return whether somebody holds a file's exclusive flock(2); None if that can't be told."""
    try:
        fd = os.open(lock, os.O_RDWR | os.O_CLOEXEC)
    except OSError:
        return None
    try:
        fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    except OSError:
        return None
    finally:
        os.close(fd)
    return False


def runs_elsewhere(status: Path, log: Path) -> bool:
    """Return whether a job still runs although its recorded pid does not lead to its cw-init, as in another
    pid namespace. The evidence is the lock file that cw-init holds.

    :param log: the job's output log. Older versions have no lock file, so a writer of the log counts instead.
    """
    locked = init_holds_lock(status)
    return _is_open_for_writing(log) if locked is None else locked


def absence_is_certain(status: Path, boot: str, space: int) -> bool:
    """Return whether finding no process of a job proves that it has ended: the machine has rebooted, its pids
    are valid in our pid namespace, or its cw-init's lock file is unlocked.

    The last test does not work for a job that a cw-standby started, which has no lock file.
    """
    return boot != procfs.boot_id() or is_our_pid_namespace(space) or init_holds_lock(status) is False


def _is_open_for_writing(path: Path) -> bool:
    """Return whether any process on this machine has the file open for writing, which prevents a read lease
    (fcntl(2), F_SETLEASE).
    """
    with suppress(OSError):
        fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        try:
            fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_RDLCK)
            fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_UNLCK)
        except BlockingIOError:
            return True
        finally:
            os.close(fd)
    return False
