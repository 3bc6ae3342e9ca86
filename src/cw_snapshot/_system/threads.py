"""Work in a thread that its caller may abandon."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import TypeVar

_T = TypeVar("_T")


def in_daemon_thread(work: Callable[[], _T]) -> Future[_T]:
    """Start `work`, and return its future. Unlike a thread pool, it does not delay our exit if the work hangs
    on a dead mount, store or link.
    """
    future: Future[_T] = Future()
    future.set_running_or_notify_cancel()  # a cancelled future would refuse the result, with a traceback

    def run() -> None:
        try:
            future.set_result(work())
        except BaseException as error:  # also the cancellation of an abandoned call
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future
