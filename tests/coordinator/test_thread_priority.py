"""Threads that may wait give way to the job, but not for ever."""

from __future__ import annotations

import os
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from cw_snapshot.coordinator import thread_priority
from cw_snapshot.coordinator.thread_priority import SchedulerTimes, is_starved
from tests.engine import eventually


@pytest.mark.parametrize(
    ("ran", "waited", "starved"),
    [(0.0, 5.0, True), (0.1, 4.9, True), (1.0, 4.0, False), (0.0, 0.0, False), (0.01, 0.5, False)],
)
def test_who_starves(ran: float, waited: float, starved: bool) -> None:
    assert is_starved(SchedulerTimes(7.0, 3.0), SchedulerTimes(7.0 + ran, 3.0 + waited)) == starved


@pytest.mark.root
def test_who_starves_gets_a_share(monkeypatch: pytest.MonkeyPatch) -> None:
    """Until then a thread runs only where nobody else does. When it ends, nobody looks any more."""
    monkeypatch.setattr(thread_priority, "_POLL_SECONDS", 0.01)
    starving, done, ready = threading.Event(), threading.Event(), threading.Event()
    monkeypatch.setattr(thread_priority, "is_starved", lambda before, now: starving.is_set())
    ids = []

    def work() -> None:
        thread_priority.yield_to_job()
        ids.append(threading.get_native_id())
        ready.set()
        done.wait()

    thread = threading.Thread(target=work)
    thread.start()
    try:
        ready.wait()
        assert os.sched_getscheduler(ids[0]) == os.SCHED_IDLE
        starving.set()
        eventually("it gets a share", lambda: os.getpriority(os.PRIO_PROCESS, ids[0]) == 10)
        assert os.sched_getscheduler(ids[0]) == os.SCHED_BATCH
        assert os.sched_getscheduler(0) == os.SCHED_OTHER
    finally:
        done.set()
        thread.join()
    eventually("nobody looks", lambda: all(t.name != "cw-priority" for t in threading.enumerate()))


@pytest.mark.root
def test_nobody_yields_to_a_job_that_waits() -> None:
    with ThreadPoolExecutor(1, initializer=thread_priority.yield_to_job) as earlier:
        assert earlier.submit(os.sched_getscheduler, 0).result() == os.SCHED_IDLE
        with ThreadPoolExecutor(1, initializer=thread_priority.yield_to_job) as later:

            def policies() -> set[int]:
                return {pool.submit(os.sched_getscheduler, 0).result() for pool in (earlier, later)}

            with thread_priority.normal_priority():
                assert policies() == {os.SCHED_OTHER}
            assert policies() == {os.SCHED_IDLE}
