"""Logs the traceback of an error that a catch-all handler has caught, and that nobody has foreseen."""

from __future__ import annotations

import logging
import sys
from typing import TYPE_CHECKING, Any

from cw_snapshot.errors import CwError, InternalError

if TYPE_CHECKING:
    from asyncio import Task

FILE_ONLY = {"file_only": True}
"""The `extra` of a log record that stderr does not need, because the user is told in another way."""
_LOGGED = "_cw_logged"
"""The attribute of an exception that says where its traceback has been logged."""


def log_unexpected(error: BaseException, *, file_only: bool = False) -> None:
    """Log an error with its traceback, once, however many handlers it passes.

    One of our own errors was foreseen and explains itself, so it gets only a line at debug level.

    :param file_only: keep the traceback off stderr, for an error that may be no defect. That always holds
        for an `OSError`.
    """
    log = logging.getLogger(sys._getframe(1).f_globals["__name__"])
    is_foreseen = isinstance(error, CwError) and not isinstance(error, InternalError)
    if is_foreseen or not isinstance(error, Exception):  # the others are interrupts and cancellations
        log.debug("caught %s: %s", type(error).__name__, error)
        return
    file_only = file_only or isinstance(error, OSError)
    places = {"file"} if file_only else {"file", "stderr"}
    logged_places = vars(error).get(_LOGGED, set())
    if not places.issubset(logged_places):
        vars(error)[_LOGGED] = places
        log.error(
            "unexpected %s", type(error).__name__, exc_info=error, extra=FILE_ONLY if file_only else None
        )


def log_failure_of_task(task: Task[Any]) -> None:
    """A done-callback for a task that nobody awaits. asyncio logs its error only once the task is freed."""
    if not task.cancelled() and task.exception() is not None:
        log = logging.getLogger(__name__)
        log.error("the task %s ends with an unexpected error", task.get_name(), exc_info=task.exception())
