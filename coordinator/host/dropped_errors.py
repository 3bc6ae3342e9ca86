"""Drops an error on purpose, and leaves a line about it at the log level `debug`.

The control plane uses this in place of `contextlib.suppress`, which the lint forbids there. When a job is not
healed, an error that was expected to be harmless is often the only clue.
"""

from __future__ import annotations

from contextlib import AbstractContextManager
from types import TracebackType


class _Dropping(AbstractContextManager[None, bool]):
    def __init__(self, kinds: tuple[type[BaseException], ...]) -> None:
        self._kinds = kinds

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        if not isinstance(error, self._kinds):
            return False
        assert trace is not None
        import logging  # late: every command imports this module

        # The first entry of the traceback is the function with the `with` statement.
        frame = trace.tb_frame
        log = logging.getLogger(frame.f_globals["__name__"])
        place = f"{frame.f_code.co_name}, line {trace.tb_lineno}"
        log.debug("dropped in %s: %s: %s", place, type(error).__name__, error)
        return True


def dropping(*kinds: type[BaseException]) -> AbstractContextManager[None, bool]:
    """Return a context that ends at an error of one of these kinds, logs it, and lets the caller go on."""
    return _Dropping(kinds)
