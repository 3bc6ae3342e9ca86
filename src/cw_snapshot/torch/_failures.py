"""Failures of background work, on their way to the training loop, or else into the exit status.

Invariant: a failure is raised to the program, by a call of ours or by its future, or the process ends with a
status other than 0. A scheduler would otherwise count a run without its last checkpoint as complete.
"""

from __future__ import annotations

import ctypes
import logging
import multiprocessing
import os
import sys
import threading
import traceback
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress

from cw_snapshot._system.libc import LIBC
from cw_snapshot.errors import CwError, ExitCode

_log = logging.getLogger("cw_snapshot")
_unraised: set[PendingFailures] = set()
"""Keeps each `PendingFailures` alive while it has a failure, even if its Publisher is gone."""
_before_exit: list[Callable[[], None]] = []


class PendingFailures:
    """The failures of one kind of background work that no call has raised yet."""

    def __init__(self) -> None:
        self._errors: list[CwError] = []
        self.added = 0
        """The number of failures so far, including those that were raised."""

    def add(self, error: CwError) -> None:
        """Keep an error. Its `__cause__` is what the work's future raises."""
        self._errors.append(error)
        self.added += 1
        _unraised.add(self)

    def raise_once(self) -> None:
        """Raise the first failure, and forget all."""
        if not self._errors:
            return
        errors = self._errors
        self._errors = []
        errors[0].evidence += [f"later: {error.message}" for error in errors[1:]]
        _unraised.discard(self)
        if self._errors:  # another thread has added one meanwhile
            _unraised.add(self)
        raise errors[0]

    def unseen(self) -> list[CwError]:
        """Return the failures that the program has not got from their futures either."""
        return [error for error in self._errors if not _raised_by_future(error.__cause__)]


def _raised_by_future(error: BaseException | None) -> bool:
    """Return whether the program has called `result()` on the future with this error.

    Raising an error again puts the caller's frames before those of the thread in which it arose.
    """
    for frame, _ in traceback.walk_tb(error.__traceback__ if error else None):
        if frame.f_code is Future.result.__code__:
            return True
        if frame.f_globals.get("__name__", "").startswith(("concurrent.futures.thread", "cw_snapshot.")):
            break  # the frames of the background work, or of our own call, begin here
    return False


def wait_before_exit(wait: Callable[[], None]) -> None:
    """Register a function that returns when some background work has ended."""
    _before_exit.append(wait)


def _finish_at_exit() -> None:
    for wait in _before_exit:
        wait()
    unseen = [error for pending in list(_unraised) for error in pending.unseen()]
    for error in unseen:
        _log.error("%s", error)
    if unseen:
        _set_exit_status(ExitCode.LOST)


def _set_exit_status(status: int) -> None:
    """Make the process end with this status. Python gives its exit handlers no way to do that."""
    if multiprocessing.parent_process() is not None:  # it may end by `os._exit`, without C's handlers
        for stream in (sys.stdout, sys.stderr):
            with suppress(Exception):
                stream.flush()
        os._exit(status)
    # C's handlers run after Python has run its own and closed its files, the last one registered first.
    # So `fflush(NULL)` runs first, and then `_exit(status)`.
    register = LIBC["__cxa_atexit"]
    register(LIBC["_exit"], ctypes.c_void_p(status), None)
    register(LIBC["fflush"], None, None)


# Unlike `atexit`, this runs while thread pools still take work.
threading._register_atexit(_finish_at_exit)  # type: ignore[attr-defined]
os.register_at_fork(after_in_child=_unraised.clear)
