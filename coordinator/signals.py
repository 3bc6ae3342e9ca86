"""Turning signals into an exception, once, so that an operation can undo what it has begun."""

from __future__ import annotations

import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType

from cw_snapshot.errors import CwError, ExitCode

_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


class InterruptedBySignalError(CwError):
    """Interrupted by {name}."""

    exit_code = ExitCode.ABORTED


def signal_behind(error: BaseException | None) -> str | None:
    """The name of the signal that led to an error; None if no signal did."""
    while error is not None:
        if isinstance(error, InterruptedBySignalError):
            return str(error.fields["name"])
        if isinstance(error, KeyboardInterrupt):
            return signal.SIGINT.name
        error = error.__cause__
    return None


def ignore_signals() -> None:
    """Ignore signals until :func:`interruptible` ends. Call this when cleanup starts."""
    if threading.current_thread() is threading.main_thread():
        for number in _SIGNALS:
            signal.signal(number, signal.SIG_IGN)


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
        raise InterruptedBySignalError(name=signal.Signals(number).name)

    for number in _SIGNALS:
        if number != signal.SIGHUP or before[number] is not signal.SIG_IGN:
            signal.signal(number, first)
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
