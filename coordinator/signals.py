"""Turns the first SIGINT, SIGTERM or SIGHUP into an exception, so that an operation can undo its work."""

from __future__ import annotations

import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType

from cw_snapshot.errors import CwError, ExitCode

_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_received: list[str] = []
"""The name of the SIGINT, SIGTERM or SIGHUP that has interrupted this command, kept so that its exception can
be raised again if it gets lost. Cleared when cleanup starts.
"""


class InterruptedBySignalError(CwError):
    """Interrupted by {name}."""

    code = "interrupted-by-signal"
    exit_code = ExitCode.ABORTED


def causing_signal(error: BaseException | None) -> str | None:
    """Return the name of the signal that led to an error; None if no signal did."""
    while error is not None:
        if isinstance(error, InterruptedBySignalError):
            return str(error.fields["name"])
        if isinstance(error, KeyboardInterrupt):
            return signal.SIGINT.name
        error = error.__cause__
    return None


def ignore_signals() -> None:
    """Ignore SIGINT, SIGTERM and SIGHUP until the enclosing :func:`interruptible` context ends. Call this
    when an operation starts to clean up, so that no signal interrupts that.
    """
    if threading.current_thread() is threading.main_thread():
        for number in _SIGNALS:
            signal.signal(number, signal.SIG_IGN)
        _received.clear()


def raise_if_interrupted() -> None:
    """Raise `InterruptedBySignalError` again if a signal has arrived and cleanup has not started.

    The handler raises wherever the main thread happens to be. The exception is lost if that is a finalizer or
    code that tolerates errors.
    """
    if _received and threading.current_thread() is threading.main_thread():
        raise InterruptedBySignalError(name=_received.pop())


@contextmanager
def interruptible() -> Iterator[None]:
    """In this context, the first SIGINT, SIGTERM or SIGHUP raises :class:`InterruptedBySignalError` in the
    main thread. Later ones are ignored, so that they can't interrupt the cleanup. Under `nohup`, SIGHUP
    stays ignored."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    before = {number: signal.getsignal(number) for number in _SIGNALS}

    def first(number: int, _: FrameType | None) -> None:
        ignore_signals()
        _received.append(signal.Signals(number).name)
        raise InterruptedBySignalError(name=_received[0])

    _received.clear()
    for number in _SIGNALS:
        if number != signal.SIGHUP or before[number] is not signal.SIG_IGN:
            signal.signal(number, first)
    try:
        yield
    finally:
        _received.clear()
        for number, handler in before.items():
            signal.signal(number, handler)
