"""Signals while an operation works, and while it cleans up."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from cw_snapshot.coordinator.signals import (
    InterruptedBySignalError,
    causing_signal,
    ignore_signals,
    interruptible,
    recovery_signals,
)


@contextmanager
def handled(number: signal.Signals, handler: signal.Handlers) -> Iterator[None]:
    """Whoever runs us may ignore signals."""
    before = signal.signal(number, handler)
    try:
        yield
    finally:
        signal.signal(number, before)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_a_signal_interrupts_until_cleaning_up_begins(number: signal.Signals) -> None:
    with handled(number, signal.SIG_DFL):
        with pytest.raises(InterruptedBySignalError, match=number.name), interruptible():
            os.kill(os.getpid(), number)
        with interruptible():
            ignore_signals()
            os.kill(os.getpid(), number)
        assert signal.getsignal(number) is signal.SIG_DFL


def test_under_nohup_a_terminal_that_is_closed_interrupts_nothing() -> None:
    with handled(signal.SIGHUP, signal.SIG_IGN), interruptible():
        os.kill(os.getpid(), signal.SIGHUP)


def test_the_signal_behind_an_error() -> None:
    first = InterruptedBySignalError(name="SIGTERM")
    second, third = ValueError(), KeyError()
    second.__cause__, third.__cause__ = first, second
    assert [causing_signal(error) for error in (first, third, ValueError(), None)] == [
        "SIGTERM",
        "SIGTERM",
        None,
        None,
    ]


def test_a_recovery_says_who_interrupts_and_then_interrupts_the_cleanup() -> None:
    with interruptible():
        (number, patience), *_, (last, _) = recovery_signals(os.getpid(), 0.25)
        assert (patience, last) == (0.25, signal.SIGKILL)
        for _ in ("the work", "its cleanup"):
            with pytest.raises(InterruptedBySignalError, match="by a recovery"):
                signal.raise_signal(number)
            assert signal.getsignal(signal.SIGTERM) is signal.SIG_IGN
    signal.raise_signal(number)  # too late, and harmless


def test_a_command_of_an_earlier_release_gets_sigterm() -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as other:
        assert [number for number, _ in recovery_signals(other.pid, 1)] == [signal.SIGTERM, signal.SIGKILL]
