"""The watcher: a program that has one tree checked from time to time, and exits when that tree ends.

    python -I -m cw_snapshot.coordinator.node.checks.watcher PIDFD SECONDS FOLDER WORD...

PIDFD is a descriptor of the tree's root process, SECONDS the time until the first check, and FOLDER the
incarnation's folder. The WORDs are passed to each check.

It lives as long as its job, so it stays small: each check is a process of its own (`check.py`). It imports
everything at the top, because an upgrade may replace the files while it runs.
"""

from __future__ import annotations

import fcntl
import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress

AGAIN_SOON = 75
"""The exit status of a check that was postponed, or has a finding that the next check must confirm."""
_CHECK = ("-I", "-m", "cw_snapshot.coordinator.node.checks.check")
_LONGEST_WAIT = 600.0
_AGE_DIVISOR = 3
_SOON_DIVISOR = 20


def next_wait(first: float, age: float, *, soon: bool) -> float:
    """Return the seconds until the next check of a tree that has been watched for `age` seconds.

    The wait grows with the age, because a job sets up its libraries in its first minutes. That also limits
    how many checks a user can cause by choosing a short `first` wait.
    """
    usual = min(age / _AGE_DIVISOR, _LONGEST_WAIT)
    return max(first, usual / _SOON_DIVISOR if soon else usual)


def _wait_for_exit(pidfds: Sequence[int], seconds: float | None) -> list[int]:
    """Wait until one of these processes has exited, and return those that have."""
    poller = select.poll()
    for pidfd in pidfds:
        poller.register(pidfd, select.POLLIN)
    return [pidfd for pidfd, _ in poller.poll(None if seconds is None else seconds * 1000)]


def _run_check(root_pidfd: int, words: Sequence[str]) -> int | None:
    """Run one check, and return its exit status; None if the tree has ended meanwhile."""
    check = subprocess.Popen([sys.executable, *_CHECK, *words], start_new_session=True)
    pidfd = os.pidfd_open(check.pid)
    try:
        exited_pidfds = _wait_for_exit([root_pidfd, pidfd], None)
    finally:
        os.close(pidfd)
        # Kill the check with its children, such as nvidia-smi. It is not reaped yet, so its pid can't be the
        # id of another process group.
        os.killpg(check.pid, signal.SIGKILL)
    return None if root_pidfd in exited_pidfds else check.wait()


def _watch(root_pidfd: int, first_wait: float, words: Sequence[str]) -> None:
    started_at = time.monotonic()
    wait = first_wait
    while not _wait_for_exit([root_pidfd], wait):
        status = None
        with suppress(OSError):  # no memory or pids are left, or an upgrade is under way
            status = _run_check(root_pidfd, words)
        wait = next_wait(first_wait, time.monotonic() - started_at, soon=status == AGAIN_SOON)


def main(root_pidfd: str, first_wait: str, folder: str, *words: str) -> None:
    try:  # held until the exit, so that a tree has one watcher
        fcntl.flock(os.open(folder, os.O_RDONLY | os.O_DIRECTORY), fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return
    except OSError:  # NFS locks no folders. A second watcher only costs time
        pass
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, signal.SIG_IGN)  # a job may outlive its scheduler's notice
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    with suppress(OSError):
        os.write(os.open("/proc/self/comm", os.O_WRONLY), b"cw-watcher")
        os.setpriority(os.PRIO_PROCESS, 0, 0)  # don't keep the priority of an urgent restore
    if not os.fork():  # so that our caller has no child to wait for
        _watch(int(root_pidfd), float(first_wait), words)


if __name__ == "__main__":
    try:
        main(*sys.argv[1:])
    except Exception:
        # Late, unlike all other imports: a healthy watcher stays small.
        from cw_snapshot.coordinator.host.logs.setup import set_up_logging

        set_up_logging("watcher")
        raise
