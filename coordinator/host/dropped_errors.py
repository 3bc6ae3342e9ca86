"""Drops an error on purpose, and leaves a line about it at the log level `debug`.

The control plane uses this in place of `contextlib.suppress`, which the lint forbids there. When a job is not
healed, an error that was expected to be harmless is often the only clue.
"""

from __future__ import annotations

import logging
from contextlib import AbstractContextManager
from types import TracebackType

from cw_snapshot.coordinator.host.unexpected_errors import log_unexpected


class _Dropping(AbstractContextManager[None, bool]):
    def __init__(self, kinds: tuple[type[BaseException], ...]) -> None:
        self._kinds = kinds

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        if not isinstance(error, self._kinds):
            return False
        log_dropped(error)
        specific_kinds = tuple(listed for listed in self._kinds if listed is not Exception)
        if not isinstance(error, specific_kinds):  # only the catch-all has caught it
            log_unexpected(error, file_only=True)
        return True


def dropping(*kinds: type[BaseException]) -> AbstractContextManager[None, bool]:
    """Return a context that ends at an error of one of these kinds, logs it, and lets the caller go on."""
    return _Dropping(kinds)


def log_dropped(error: BaseException) -> None:
    """Log an error that an `except` clause has caught, and does not pass on."""
    # The first entry of the traceback is the function that has caught the error.
    trace = error.__traceback__
    assert trace is not None
    frame = trace.tb_frame
    log = logging.getLogger(frame.f_globals["__name__"])
    place = f"{frame.f_code.co_name}, line {trace.tb_lineno}"
    log.debug("dropped in %s: %s: %s", place, type(error).__name__, error)
