"""Finds the line of the user's code that changes an object, by tracing one call.

A same-step recovery can't skip a model call or backward pass that changes Python state. To tell the user
where the change is, the next call of that kind is traced.

The message names only the line of the whole call if the change is not repeated, after eight traces, under a
debugger or `torch.compile`, and in a GPU's backward pass.
"""

from __future__ import annotations

import functools
import sys
from types import FrameType
from typing import Any, Callable

from .objects import is_library
from .watch import StateWatch, WatchReading

_MOST_TRACES = 8
"""A traced region is slow."""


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


class ChangingLineFinder:
    """Decides which regions are traced, and remembers the lines that were found."""

    def __init__(self) -> None:
        self.may_trace = True
        """False once the script uses `torch.compile`, which would compile the tracer."""
        self._lines: dict[str, str] = {}
        """The line that makes each change, by the stop's reason; "" if it was not found."""
        self._to_trace: dict[str, tuple[str, Any]] = {}
        """The reason, and what has changed, by the kind of the region that is traced when it next runs."""

    def note_change(self, kind: str, why: str, changed_object: Any) -> str:
        """Return the line of a change if it is known. If not, have the next region of this kind traced."""
        needs_trace = why not in self._lines and len(self._lines) < _MOST_TRACES
        if self.may_trace and needs_trace:
            self._to_trace.setdefault(kind, (why, changed_object))
        return self._lines.get(why, "")

    def with_tracer_if_due(
        self, kind: str, call: Callable[[], Any], watch: StateWatch, before: WatchReading
    ) -> Callable[[], Any]:
        if kind not in self._to_trace or not self.may_trace:
            return call
        why, changed_object = self._to_trace.pop(kind)
        tracer = ChangingLineTracer(watch.test_for(before, changed_object))
        return functools.partial(self._traced, call, why, tracer)

    def _traced(self, call: Callable[[], Any], why: str, tracer: ChangingLineTracer) -> Any:
        result = tracer.run(call)
        self._lines[why] = tracer.line
        return result
