"""Finds the line of the user's code that changes an object, by tracing one call.

A same-step recovery can't skip a model call or backward pass that changes Python state. To tell the user
where the change is, `regions.py` traces the next call of that kind.

The message names only the line of the whole call if the change is not repeated, after eight traces, under a
debugger or `torch.compile`, and in a GPU's backward pass.
"""

from __future__ import annotations

import sys
from types import FrameType
from typing import Any, Callable

from .watch import is_library


def users_line(frame: FrameType | None) -> str:
    """Return " (file:line)" of this frame or the nearest caller in the user's code; "" if there is none."""
    while frame and is_library(frame.f_code.co_filename):
        frame = frame.f_back
    return f" ({frame.f_code.co_filename}:{frame.f_lineno})" if frame else ""


class ChangingLineTracer:
    """Asks `has_changed` after each line of the user's code that the calling thread runs."""

    def __init__(self, has_changed: Callable[[], bool]) -> None:
        self._has_changed = has_changed
        self._previous_line = ""
        self.line = ""
        """The line that has made the change, once it is found."""

    def run(self, call: Callable[[], Any]) -> Any:
        if sys.gettrace():  # a debugger, or coverage
            return call()
        sys.settrace(self._trace)
        try:
            return call()
        finally:
            if sys.gettrace() == self._trace:
                sys.settrace(None)

    def _trace(self, frame: FrameType, event: str, _argument: Any) -> Any:
        if self.line or is_library(frame.f_code.co_filename):
            return None
        # Python reports a line before it runs, so a change is the work of the previous line.
        try:
            self.line = self._previous_line if self._has_changed() else ""
        except Exception:  # it would be raised in the script
            return None
        self._previous_line = users_line(frame.f_back if event == "return" else frame)
        return self._trace
