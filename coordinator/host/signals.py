"""Turns the first SIGINT, SIGTERM or SIGHUP into an exception, so that an operation can undo its work.

A signal that comes when the operation can no longer be undone is deferred. A command that ends with its
operation has obeyed that signal. A command that goes on must call :func:`deliver_deferred`.

These signals are thus in one of three modes:

    mode       set by                                  a signal then
    raising    `interruptible`                         raises `InterruptedBySignalError`
    ignored    the first signal, or `ignore_signals`   is dropped
    deferred   `defer_signals` or `deferring`          is added to `_deferred`

No variable holds the mode: the installed handler shows it, and `_defer` means deferred. Only the main thread
can set handlers, so calls from other threads leave the mode as it is.
"""

from __future__ import annotations

import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from types import FrameType

from cw_snapshot.errors import CwError, ExitCode

INTERRUPTING = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_received: list[str] = []
"""The name of the SIGINT, SIGTERM or SIGHUP that has interrupted this command, kept so that its exception can
be raised again if it gets lost. Cleared when cleanup starts.
"""
_deferred: list[int] = []
"""The signals that came too late to interrupt an operation, and have not been acted on."""

_RECOVERY_SIGNAL = signal.SIGRTMIN + 1
"""The signal that a recovery sends to the command of a take or migration of its job. The first one acts as a
SIGTERM, and names the recovery in the error. Each further one also interrupts the cleanup, which may be
waiting for the dead node.
"""
_RECOVERY_PAUSES = (0.5, 1.0, 3.0)
"""Seconds that a command gets to end after each of those further signals."""
_KILLED_SECONDS = 5.0
_from_recovery: list[int] = []
"""One entry for each `_RECOVERY_SIGNAL` that the current operation has received."""
_entered: list[object] = []
"""One entry for each :func:`interruptible` context that is open."""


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
        if error.__cause__ is error:  # a migration raises the error of a phase from itself
            break
        error = error.__cause__
    return None


@contextmanager
def interruptible(spared: signal.Signals | None = None) -> Iterator[None]:
    """In this context, the first SIGINT, SIGTERM or SIGHUP raises :class:`InterruptedBySignalError` in the
    main thread. Later ones are ignored, so that they can't interrupt the cleanup. Under `nohup`, SIGHUP
    stays ignored.

    :param spared: a signal that keeps its present handler.
    """
    if not _in_main_thread():
        yield
        return
    old_handlers = {number: signal.getsignal(number) for number in INTERRUPTING}
    blocked_before = signal.pthread_sigmask(signal.SIG_BLOCK, ())

    def on_first_signal(number: int, _: FrameType | None) -> None:
        ignore_signals()
        _deferred.clear()
        _received.append(signal.Signals(number).name)
        raise _interruption(_received[0])

    _received.clear()
    _from_recovery.clear()
    # This handler is never removed: without one, a late signal would kill the process.
    signal.signal(_RECOVERY_SIGNAL, _on_recovery_signal)
    _entered.append(on_first_signal)
    try:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, INTERRUPTING)  # an enclosing context may have blocked them
        for number in INTERRUPTING:
            under_nohup = number == signal.SIGHUP and old_handlers[number] is signal.SIG_IGN
            if number != spared and not under_nohup:
                signal.signal(number, on_first_signal)
        if _defer in old_handlers.values():  # an enclosing context has been deferring signals
            deliver_deferred()
        yield
    finally:
        _entered.remove(on_first_signal)
        _received.clear()
        # Unblock before the old handlers return, so that `_defer` still gets a signal that is pending.
        signal.pthread_sigmask(signal.SIG_SETMASK, blocked_before)
        for number, handler in old_handlers.items():
            signal.signal(number, handler)


def ignore_signals() -> None:
    """Ignore SIGINT, SIGTERM and SIGHUP, for good or until the enclosing :func:`interruptible` context ends.
    This is for a process whose parent acts on them, and for a command that is already obeying one.
    """
    if _in_main_thread():
        for number in INTERRUPTING:
            signal.signal(number, signal.SIG_IGN)
        _received.clear()


def defer_signals() -> None:
    """Defer SIGINT, SIGTERM and SIGHUP until the enclosing :func:`interruptible` context ends. Call
    this when an operation starts to clean up or can no longer be undone, so that no signal interrupts it.
    """
    if _entered and _in_main_thread():
        _install_deferring_handler()
        # Programs that the cleanup starts inherit the mask, so Ctrl-C at the terminal does not end them.
        signal.pthread_sigmask(signal.SIG_BLOCK, INTERRUPTING)
        _received.clear()


def _install_deferring_handler() -> None:
    for number in INTERRUPTING:
        if signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, _defer)


def _defer(number: int, _: FrameType | None) -> None:
    _deferred.append(number)


@contextmanager
def deferring() -> Iterator[None]:
    """In this context, defer SIGINT, SIGTERM and SIGHUP. The next :func:`interruptible` context within
    it acts on them. This closes the gaps between the operations of one command.
    """
    if not _in_main_thread():
        yield
        return
    old_handlers = {number: signal.getsignal(number) for number in INTERRUPTING}
    if _defer not in old_handlers.values():
        _deferred.clear()  # of an earlier command in this process
    _install_deferring_handler()
    try:
        yield
    finally:
        for number, handler in old_handlers.items():
            signal.signal(number, handler)


def deliver_deferred() -> None:
    """Act on the deferred signals as if they came now."""
    while _deferred:
        signal.raise_signal(_deferred.pop(0))


def raise_if_interrupted() -> None:
    """Raise `InterruptedBySignalError` again if a signal has arrived and cleanup has not started.

    The handler raises wherever the main thread happens to be. The exception is lost if that is a finalizer or
    code that tolerates errors.
    """
    if _received and _in_main_thread():
        raise _interruption(_received.pop())


def _in_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()


def _interruption(name: str) -> InterruptedBySignalError:
    error = InterruptedBySignalError(name=name)
    if _from_recovery:
        error.message = "Interrupted by a recovery: the job has lost a node."
    return error


def _on_recovery_signal(number: int, _: FrameType | None) -> None:
    if not _entered:  # the operation has just ended
        return
    _from_recovery.append(number)
    interrupts_cleanup = len(_from_recovery) > 1
    if interrupts_cleanup:
        raise _interruption(signal.SIGTERM.name)
    # A deferred SIGTERM would hit the command's next operation, but this signal is only meant for this one.
    if signal.getsignal(signal.SIGTERM) is not _defer:
        signal.raise_signal(signal.SIGTERM)


def recovery_signals(pid: int, patience: float) -> list[tuple[int, float]]:
    """Return the signals with which a recovery ends the command of a take or migration, each with the seconds
    to wait for that afterwards. A stopped command is killed sooner, and so is one without a handler
    for `_RECOVERY_SIGNAL`.

    :param patience: the seconds for an orderly abort.
    """
    steps: list[tuple[int, float]] = [(signal.SIGTERM, patience)]
    with suppress(OSError), Path(f"/proc/{pid}/status").open("rb") as status:
        fields = dict(line.split()[:2] for line in status if line.startswith((b"State:", b"SigCgt:")))
        # SigCgt is a hexadecimal mask of the signals that have a handler, with signal 1 in bit 0 (proc(5)).
        caught_mask = int(fields.get(b"SigCgt:", b"0"), 16)
        has_handler = caught_mask & (1 << (_RECOVERY_SIGNAL - 1))
        if has_handler and fields[b"State:"] != b"T":  # T is stopped
            steps = [(_RECOVERY_SIGNAL, seconds) for seconds in (patience, *_RECOVERY_PAUSES)]
    return [*steps, (signal.SIGKILL, _KILLED_SECONDS)]
