"""Background priority: page and compression threads use the CPU that the job leaves, with a small minimum.

At SCHED_IDLE a thread gets 1/300 of a busy core. Beside a job that uses every CPU, a take would never finish
and its shadows would cost ever more memory. A thread that waits for a CPU may also hold a lock that others
need. So when one thread starves, all get a small share.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

_NICEST = 19
_MINIMUM_SHARE_NICE = 10
"""The nice value that gives a thread a tenth of a core beside one busy thread of normal priority."""
_POLL_SECONDS = 5.0
"""Seconds between two checks for starved threads."""
_MIN_SHARE = 0.05

_yielding: set[int] = set()
"""The kernel's ids of our threads that run at background priority, and are watched in case they get no CPU
time.
"""
_lock = threading.Lock()
_job_waits = threading.Event()


@dataclass(frozen=True)
class SchedulerTimes:
    """A thread's scheduler times so far, in seconds."""

    ran: float
    waited: float
    """Time spent runnable while others ran."""


def yield_to_job() -> None:
    """Run the calling thread only on otherwise idle CPUs (SCHED_IDLE, sched(7)), so that it does not slow the
    job. If it then gets almost no CPU time, a monitor thread gives it a small share. Other threads keep their
    priority.
    """
    with _lock:
        if not _job_waits.is_set():
            _set_policy(0, os.SCHED_IDLE, _NICEST)
        if not _yielding:
            threading.Thread(target=_monitor_starvation, name="cw-priority", daemon=True).start()
        _yielding.add(threading.get_native_id())


@contextmanager
def normal_priority() -> Iterator[None]:
    """Run our background threads, which read and compress pages, at normal priority within this context.

    Use it when the job stays stopped until they finish: low priority would only give the CPUs to other jobs.
    """
    with _lock:
        _job_waits.set()
        _set_policy_of_all(os.SCHED_OTHER, os.getpriority(os.PRIO_PROCESS, 0))
    try:
        yield
    finally:
        with _lock:
            _job_waits.clear()
            _set_policy_of_all(os.SCHED_IDLE, _NICEST)


def _set_policy_of_all(policy: int, nice: int) -> None:
    for thread in filter(scheduler_times, _yielding):  # the id of one that has exited may be another's by now
        _set_policy(thread, policy, nice)


def _set_policy(thread: int, policy: int, nice: int) -> None:
    with suppress(OSError):  # it has exited
        os.sched_setscheduler(thread, policy, os.sched_param(0))
        os.setpriority(os.PRIO_PROCESS, thread, nice)


def is_starved(before: SchedulerTimes, now: SchedulerTimes) -> bool:
    """Return whether a thread mostly waited for a CPU and hardly ran, between two readings of its scheduler
    times.
    """
    ran, waited = now.ran - before.ran, now.waited - before.waited
    return waited > _POLL_SECONDS / 2 and ran < _MIN_SHARE * waited


def grant_minimum_share(thread: int) -> None:
    """Give a starved background thread a small CPU share."""
    if not _job_waits.is_set():
        _set_policy(thread, os.SCHED_BATCH, _MINIMUM_SHARE_NICE)


def scheduler_times(thread: int) -> SchedulerTimes | None:
    """Return the scheduler times of one of our threads, or None if it has exited.

    Source: the kernel's Documentation/scheduler/sched-stats.rst.
    """
    try:
        ran, waited, _ = Path(f"/proc/self/task/{thread}/schedstat").read_text().split()
    except (OSError, ValueError):
        return None
    return SchedulerTimes(int(ran) / 1e9, int(waited) / 1e9)


def _monitor_starvation() -> None:
    """Watch the background threads until all have exited, and raise their priority if one starves."""
    before: dict[int, SchedulerTimes] = {}
    while True:
        time.sleep(_POLL_SECONDS)
        with _lock:
            now = {thread: found for thread in _yielding if (found := scheduler_times(thread)) is not None}
            _yielding.intersection_update(now)
            if not _yielding:
                return
        if any(thread in before and is_starved(before[thread], found) for thread, found in now.items()):
            for thread in now:
                grant_minimum_share(thread)
        before = now
