"""The asyncio event loop on which the coordinator's gRPC calls to agents run: one thread, however
many nodes.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Coroutine
from functools import cache
from typing import Any, TypeVar

_T = TypeVar("_T")
_STARTING = threading.Lock()


def event_loop() -> asyncio.AbstractEventLoop:
    """Return this process's event loop. It starts on the first call and never stops."""
    with _STARTING:  # `cache` alone would let two threads start one each
        return _start()


@cache
def _start() -> asyncio.AbstractEventLoop:
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, name="calls", daemon=True).start()
    return loop


def wait_for(work: Coroutine[Any, Any, _T]) -> _T:
    """Run a coroutine on the background event loop that makes the gRPC calls to agents, and return its result
    or raise its error. Calling this from that loop's own thread would deadlock.
    """
    return asyncio.run_coroutine_threadsafe(work, event_loop()).result()
