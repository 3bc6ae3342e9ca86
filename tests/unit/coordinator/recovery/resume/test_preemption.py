"""Waiting for a notice."""

from __future__ import annotations

import os
import signal
import threading
from datetime import timedelta

import pytest

from cw_snapshot.coordinator.host.signals import InterruptedBySignalError
from cw_snapshot.coordinator.node.phases.take_errors import JobEndedError, TakeAbortedError
from cw_snapshot.coordinator.records.directory import BusyError
from cw_snapshot.coordinator.records.jobs.errors import JobNotRunningError
from cw_snapshot.coordinator.recovery.resume import preemption as notice_module
from cw_snapshot.coordinator.recovery.resume.preemption import PreemptionNotice, grace_forecast
from cw_snapshot.coordinator.recovery.saving import retries
from cw_snapshot.errors import CwError, UsageError


def notice(told: list[str], grace: str = "60s") -> PreemptionNotice:
    return PreemptionNotice.parse("usr1", grace, told.append)


def test_a_notice_that_comes() -> None:
    told: list[str] = []

    def expected() -> float:
        os.kill(os.getpid(), signal.SIGUSR1)  # also while it is worked out how long a take will need
        return 90.0

    before = signal.getsignal(signal.SIGUSR1)
    waiting = notice(told)
    waiting.listen()
    try:
        assert waiting.wait(lambda: True, expected)
    finally:
        signal.signal(signal.SIGUSR1, before)
    assert told == [grace_forecast(90.0, timedelta(seconds=60))[1]]
    assert "too late" in told[0]


def test_a_job_that_ends_before() -> None:
    told: list[str] = []
    assert not notice(told).wait(lambda: False, lambda: None)
    assert "not known" in told[0]


def test_it_waits_for_another_operation() -> None:
    told: list[str] = []
    over = threading.Event()

    def take() -> str:
        if not over.is_set():
            over.set()
            raise BusyError(job="a")
        return "S"

    assert notice(told).retry_take(take) == "S"
    assert len(told) == 1
    over.clear()
    with pytest.raises(BusyError):
        notice(told, "0").retry_take(take)


def test_it_tries_again_what_may_help(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retries, "_NEXT_TRY", timedelta())
    told: list[str] = []
    fails: list[CwError] = [TakeAbortedError(cause="x", fix="y")] * 2

    def take() -> str:
        if fails:
            raise fails.pop()
        return "S"

    assert notice(told).retry_take(take) == "S"
    assert len(told) == 1
    interruption = TakeAbortedError(cause="x", fix="y")
    interruption.__cause__ = InterruptedBySignalError(name="SIGTERM")
    for error in (interruption, JobEndedError(cause="x"), JobNotRunningError(job="a", state="ended")):
        fails = [error]
        with pytest.raises(type(error)):
            notice(told).retry_take(take)


def test_jobs_grow(monkeypatch: pytest.MonkeyPatch) -> None:
    """What is told at the begin is corrected as soon as it is no longer true."""
    monkeypatch.setattr(notice_module, "_FIRST_FORECAST", timedelta())
    told, sizes = list[str](), [90.0, 90.0, 1.0]
    assert not notice(told).wait(lambda: bool(sizes), lambda: sizes.pop())
    assert ["too late" in line for line in told] == [False, True]


def test_what_is_none() -> None:
    for name, grace in (("KILL", "1s"), ("USR3", "1s"), ("USR1", "soon")):
        with pytest.raises(UsageError):
            PreemptionNotice.parse(name, grace, print)
