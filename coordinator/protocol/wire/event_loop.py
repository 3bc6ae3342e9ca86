"""The asyncio event loop on which the coordinator's gRPC calls to agents run: one thread, however
many nodes.
"""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Coroutine, Sequence
from functools import cache
from itertools import count
from typing import Any, TypeVar

import grpc

_T = TypeVar("_T")
_STARTING = threading.Lock()
_channels = count()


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


def open_channel(
    address: str, credentials: grpc.ChannelCredentials, options: Sequence[tuple[str, Any]]
) -> grpc.aio.Channel:
    """Open a gRPC channel. Call this on the event loop: a channel belongs to the loop that made it."""
    # By default gRPC prints events that we report ourselves, such as an agent that stops. It reads this
    # variable once, at its first channel. Jobs must not inherit it.
    quiet = next(_channels) == 0 and "GRPC_VERBOSITY" not in os.environ
    if quiet:
        os.environ["GRPC_VERBOSITY"] = "ERROR"
    try:
        return grpc.aio.secure_channel(address, credentials, options=options)
    finally:
        if quiet:
            del os.environ["GRPC_VERBOSITY"]
