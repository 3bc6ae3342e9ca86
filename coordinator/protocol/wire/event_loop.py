"""The event loop on which calls of agents run: one thread, however many nodes."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Coroutine
from functools import cache
from typing import Any, TypeVar

_T = TypeVar("_T")


@cache
def event_loop() -> asyncio.AbstractEventLoop:
    """The loop of this process; it begins with the first call of this and never ends."""
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, name="calls", daemon=True).start()
    return loop


def wait_for(work: Coroutine[Any, Any, _T]) -> _T:
    """Do something on the loop; returns or raises what it does. Not for the loop's own thread."""
    return asyncio.run_coroutine_threadsafe(work, event_loop()).result()
