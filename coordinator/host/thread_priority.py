"""Lowers the priority of the threads that store a job's pages, so that the job keeps most of the CPU time.

Beside a job that keeps all CPUs busy, those threads get about a quarter of them.

A smaller share delays the snapshot, and its shadows cost ever more memory meanwhile. A thread that waits for
a CPU may also hold the GIL, which the threads that watch the job's memory and listen for an abort need.

A nice value only counts among the threads of one scheduling group (sched(7)). Without the cpu controller of
cgroups each session is such a group, an autogroup, which has a nice value of its own. Between cgroups only
their weights count, and those are the administrator's.
"""

from __future__ import annotations

import math
import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

NICE = 7
"""The nice value of background threads. At 6 a busy job on two cores keeps less than two thirds of its
steps (benchmarks/scale/busy_job.py).
"""
SESSION_NICE = 6
"""The nice value of our session. At 7 a take beside that job is over four times as slow as without it."""
_WEIGHT_STEP = 1.25
"""Each nice level divides the scheduler's weight by this (kernel/sched/core.c, sched_prio_to_weight)."""
_NICEST = 19
_AUTOGROUP = Path("/proc/self/autogroup")

_yielding: set[int] = set()
"""The kernel's ids of our background threads."""
_lock = threading.Lock()
_job_waits = False


def yield_to_job() -> None:
    """Give the calling thread background priority. Other threads keep theirs."""
    with _lock:
        _yielding.add(threading.get_native_id())
        _set_nice(threading.get_native_id())


def job_waits() -> bool:
    """Return whether background threads run at normal priority now."""
    return _job_waits


def set_job_waits(waits: bool) -> None:
    """Give all background threads normal priority if the job waits for them, or else background priority."""
    global _job_waits
    with _lock:
        _job_waits = waits
        _yielding.intersection_update(map(int, os.listdir("/proc/self/task")))  # ids are reused
        for thread in _yielding:
            _set_nice(thread)


@contextmanager
def normal_priority() -> Iterator[None]:
    """Run our background threads, which read and compress pages, at normal priority within this context.

    Use it when the job stays stopped until they finish: low priority would only give the CPUs to other jobs.
    """
    set_job_waits(True)
    try:
        yield
    finally:
        set_job_waits(False)


@contextmanager
def background_session() -> Iterator[None]:
    """Give our session background priority within this context, if this process leads it."""
    set_session_nice(session_nice(1))
    try:
        yield
    finally:
        set_session_nice(0)


def session_nice(sessions: int) -> int:
    """Return the nice value at which this many sessions together weigh as much as one at `SESSION_NICE`."""
    return min(SESSION_NICE + round(math.log(sessions, _WEIGHT_STEP)), _NICEST)


def set_session_nice(nice: int) -> None:
    """Set the nice value of our autogroup, if this process leads its session. Any other session is a shell's
    or a service's, and would keep the value if we were killed.
    """
    if os.getsid(0) == os.getpid():
        with suppress(OSError):  # a kernel without autogroups
            _AUTOGROUP.write_text(str(nice))


def _set_nice(thread: int) -> None:
    process_nice = os.getpriority(os.PRIO_PROCESS, os.getpid())
    with suppress(OSError):  # it has exited, or may not lower its nice value
        os.setpriority(os.PRIO_PROCESS, thread, process_nice if _job_waits else max(process_nice, NICE))
