"""Checks whether a process that a job's or operation's record names is still running.

A pid is valid in only one pid namespace. If containers share a state directory, or a job asks about itself, a
record's pids belong to a namespace that this process can't see. The only evidence then is a lock file that
the job's cw-init holds, and that the kernel unlocks when it exits.
"""

from __future__ import annotations

import fcntl
import os
from pathlib import Path

from cw_snapshot.coordinator.host.dropped_errors import dropping, log_dropped
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.procfs import own_pid_namespace

RUNNING_LOCK = "running"
"""The name of the file that a job's cw-init keeps locked while it lives, which shows from any pid namespace
that the job runs. It lies beside the file with the job's exit status.
"""


def pid_namespace_of(pid: int) -> int:
    """Return the inode of a process's pid namespace, or 0 if the process has just exited."""
    with dropping(procfs.ProcessGoneError, PermissionError):
        return procfs.namespace(pid, "pid")
    return 0


def is_our_pid_namespace(space: int) -> bool:
    """Return whether `space` is the inode number of this process's pid namespace. Job records of older
    releases have 0 there, which also counts as a match.
    """
    return space in (0, own_pid_namespace())


def process_alive(pid: int, starttime: int, boot: str, space: int = 0) -> bool:
    """Return whether a recorded process still runs. Pids are reused, so its start time and boot id must match
    too. Return False if its pid belongs to another pid namespace (`space`) than this process's.
    """
    return boot == procfs.boot_id() and is_our_pid_namespace(space) and procfs.is_running(pid, starttime)


def init_holds_lock(status: Path) -> bool | None:
    """Return whether a job's cw-init is alive, by testing the lock file that it holds. This works from any
    pid namespace. Return None if there is no lock file, as with jobs of older releases.

    :param status: the file for the job's exit status; the lock file lies beside it.
    """
    return lock_is_held(status.with_name(RUNNING_LOCK))


def lock_is_held(lock: Path) -> bool | None:
    """Return whether somebody holds a file's exclusive flock(2); None if that can't be told."""
    try:
        fd = os.open(lock, os.O_RDWR | os.O_CLOEXEC)
    except OSError as error:
        log_dropped(error)
        return None
    try:
        fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    except OSError as error:
        log_dropped(error)
        return None
    finally:
        os.close(fd)
    return False


def runs_elsewhere(status: Path, log: Path) -> bool:
    """Return whether a job still runs although its cw-init can't be found by its recorded pid, as happens
    from another pid namespace. The evidence is the lock file that cw-init holds.

    :param log: the job's output log. Jobs of older releases have no lock file, and count as running while
        some process has this log open for writing.
    """
    locked = init_holds_lock(status)
    return _is_open_for_writing(log) if locked is None else locked


def absence_is_certain(status: Path, boot: str, space: int) -> bool:
    """Return whether a job whose processes can't be found has certainly ended, rather than being hidden in
    another pid namespace.

    It has if the machine has rebooted, if its recorded pids belong to this process's pid namespace, or if its
    cw-init's lock file is unlocked. The last test does not work for a job that a cw-standby started, which
    has no lock file.
    """
    return boot != procfs.boot_id() or is_our_pid_namespace(space) or init_holds_lock(status) is False


def _is_open_for_writing(path: Path) -> bool:
    """Return whether any process on this machine has the file open for writing, which prevents a read lease
    (fcntl(2), F_SETLEASE).
    """
    with dropping(OSError):
        fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        try:
            fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_RDLCK)
            fcntl.fcntl(fd, fcntl.F_SETLEASE, fcntl.F_UNLCK)
        except BlockingIOError:
            return True
        finally:
            os.close(fd)
    return False
