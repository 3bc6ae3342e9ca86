"""Signals while an operation works, and while it cleans up."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from cw_snapshot.coordinator.host.signals import (
    InterruptedBySignalError,
    causing_signal,
    defer_signals,
    deferring,
    deliver_deferred,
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
        with deferring():
            with interruptible():
                defer_signals()
                os.kill(os.getpid(), number)
            with pytest.raises(InterruptedBySignalError, match=number.name), interruptible():
                pytest.fail("the next operation has begun")
        assert signal.getsignal(number) is signal.SIG_DFL
        assert number not in signal.pthread_sigmask(signal.SIG_BLOCK, ())


def test_a_signal_between_two_operations_reaches_the_handler_that_was_spared() -> None:
    came = []
    with handled(signal.SIGTERM, signal.SIG_DFL), deferring():
        os.kill(os.getpid(), signal.SIGTERM)
        signal.signal(signal.SIGTERM, lambda number, _: came.append(number))
        with interruptible(spared=signal.SIGTERM):
            deliver_deferred()
    assert came == [signal.SIGTERM]


def test_a_program_of_the_cleanup_outlives_ctrl_c() -> None:
    with handled(signal.SIGINT, signal.default_int_handler), interruptible():
        defer_signals()
        subprocess.run([sys.executable, "-Sc", "import os; os.kill(os.getpid(), 2)"], check=True)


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


@pytest.mark.timeout(10)
def test_an_error_that_is_its_own_cause() -> None:
    error = ValueError()
    error.__cause__ = error
    assert causing_signal(error) is None


def test_a_recovery_says_who_interrupts_and_then_interrupts_the_cleanup() -> None:
    with interruptible():
        (number, patience), *_, (last, _) = recovery_signals(os.getpid(), 0.25)
        assert (patience, last) == (0.25, signal.SIGKILL)
        for _ in ("the work", "its cleanup"):
            with pytest.raises(InterruptedBySignalError, match="by a recovery"):
                signal.raise_signal(number)
            assert signal.getsignal(signal.SIGTERM) is signal.SIG_IGN
    signal.raise_signal(number)  # too late, and harmless


def test_a_command_without_the_handler_gets_sigterm() -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as other:
        assert [number for number, _ in recovery_signals(other.pid, 1)] == [signal.SIGTERM, signal.SIGKILL]
