"""The id of the operation that a log record belongs to."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_of_thread: ContextVar[str] = ContextVar("operation", default="")
_of_process: list[str] = []
"""The operations under way, the innermost last. A recovery contains a restore."""


def current_operation() -> str:
    """Return the id of the operation that this thread works for, or ""."""
    innermost = _of_process[-1:]  # a slice, since another thread may empty the list at any time
    return _of_thread.get() or "".join(innermost)


def set_thread_operation(operation: str) -> None:
    """Name the operation of this thread alone. An agent answers the calls of many operations at once."""
    _of_thread.set(operation)


@contextmanager
def process_operation(operation: str) -> Iterator[None]:
    """Name the operation of all threads, since a new thread inherits no context variable."""
    _of_process.append(operation)
    try:
        yield
    finally:
        _of_process.remove(operation)
