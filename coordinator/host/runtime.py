"""The control plane's one interface to the outside: clocks, sleep, randomness, parallel work, connections to
agents, and the cluster store.

Invariant: the control plane waits, and meets chance, only in these functions and in the objects that they
return. A simulation that replaces all of them decides the order of all events. The lint forbids the direct
ways in the folders that `pyproject.toml` lists.

Call a function through its module, as `runtime.sleep(1)`, so that a replacement is seen. Coroutines may use
all of asyncio, since their event loop comes from here.

Every command imports this module, so it imports what is slow inside its functions.
"""

from __future__ import annotations

import os
import threading
import time as _time
from collections.abc import Callable, Coroutine, Iterable, Iterator, Sequence
from datetime import UTC, datetime
from functools import cache
from itertools import count
from typing import TYPE_CHECKING, Any, TypeVar

from cw_snapshot.coordinator.host.unexpected_errors import log_unexpected

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop
    from concurrent.futures import Future, ThreadPoolExecutor
    from queue import SimpleQueue
    from random import Random
    from threading import Event as Event  # these four are for the callers' annotations
    from threading import Thread as Thread
    from threading import Timer as Timer

    import grpc

    Queue = SimpleQueue

_T = TypeVar("_T")
_starting_loop = threading.Lock()
_opened_channels = count()

# -- clocks ---------------------------------------------------------------------------------------


def monotonic() -> float:
    """Return the seconds of a clock that can't be set. It means nothing on another machine or boot."""
    return _time.monotonic()


def boottime() -> float:
    """As :func:`monotonic`, but it keeps counting while the machine is suspended."""
    return _time.clock_gettime(_time.CLOCK_BOOTTIME)


def time() -> float:
    """Return the seconds since 1970. That clock can be set, and differs between machines."""
    return _time.time()


def time_ns() -> int:
    return _time.time_ns()


def now() -> datetime:
    """Return :func:`time` as a date in UTC."""
    return datetime.now(UTC)


def process_time() -> float:
    """Return the CPU seconds of this process."""
    return _time.process_time()


def thread_time() -> float:
    """Return the CPU seconds of this thread."""
    return _time.thread_time()


def sleep(seconds: float) -> None:
    _time.sleep(seconds)


# -- randomness -----------------------------------------------------------------------------------


def random() -> Random:
    """Return the kernel's generator, which is good enough for keys."""
    from random import SystemRandom

    return SystemRandom()


def token_bytes(size: int) -> bytes:
    """Return `size` random bytes, which are good enough for a key."""
    return os.urandom(size)


def token_hex(size: int) -> str:
    return token_bytes(size).hex()


# -- parallel work --------------------------------------------------------------------------------


def start_thread(work: Callable[..., object], *arguments: object, name: str) -> Thread:
    """Run `work` in a new thread, which does not delay the exit of this process.

    :raises RuntimeError: the process may have no more threads.
    """
    thread = threading.Thread(target=work, args=arguments, name=name, daemon=True)
    thread.start()
    return thread


def start_timer(seconds: float, work: Callable[[], object]) -> Timer:
    """Run `work` in a new thread after some seconds, unless the timer is cancelled before."""
    timer = threading.Timer(seconds, work)
    timer.daemon = True
    timer.start()
    return timer


def in_background(work: Callable[[], _T]) -> Future[_T]:
    """Start `work`, and return its future. Unlike a thread pool, it does not delay the exit of this process
    if the work hangs on a dead mount, store or link.
    """
    from cw_snapshot._system.threads import in_daemon_thread

    def logged() -> _T:
        try:
            return work()
        except Exception as error:
            log_unexpected(error, file_only=True)  # the caller may have stopped waiting
            raise

    return in_daemon_thread(logged)


def thread_pool(
    size: int, name: str = "", initializer: Callable[[], object] | None = None
) -> ThreadPoolExecutor:
    """Return a pool of at most `size` threads, which are started on demand."""
    from concurrent.futures import ThreadPoolExecutor

    return ThreadPoolExecutor(size, name, initializer)


def as_completed(futures: Iterable[Future[_T]]) -> Iterator[Future[_T]]:
    """Yield each future as soon as it has ended."""
    from concurrent import futures as stdlib

    return stdlib.as_completed(futures)


def completed_within(futures: Iterable[Future[_T]], seconds: float) -> list[Future[_T]]:
    """Wait until all futures have ended, but at most `seconds`. Return those that have, in their order."""
    from concurrent import futures as stdlib

    ordered = list(futures)
    done = stdlib.wait(ordered, seconds).done
    return [future for future in ordered if future in done]


def new_event() -> Event:
    return threading.Event()


def new_lock() -> threading.Lock:
    return threading.Lock()


def new_queue() -> Queue[Any]:
    from queue import SimpleQueue

    return SimpleQueue()


def run_main(work: Coroutine[Any, Any, _T]) -> _T:
    """Run a daemon's main coroutine on a new event loop in this thread, and return its result."""
    import asyncio

    return asyncio.run(work)


# -- agents and the cluster store -----------------------------------------------------------------


def event_loop() -> AbstractEventLoop:
    """Return the event loop on which this process calls agents: one thread, however many nodes there are. It
    starts on the first call and never stops.
    """
    with _starting_loop:  # `cache` alone would let two threads start one each
        return _start_event_loop()


@cache
def _start_event_loop() -> AbstractEventLoop:
    import asyncio

    loop = asyncio.new_event_loop()
    start_thread(loop.run_forever, name="calls")
    return loop


def wait_for(work: Coroutine[Any, Any, _T]) -> _T:
    """Run a coroutine on :func:`event_loop`, and return its result or raise its error. A call from that
    loop's own thread would deadlock.
    """
    import asyncio

    return asyncio.run_coroutine_threadsafe(work, event_loop()).result()


def open_channel(
    address: str, credentials: grpc.ChannelCredentials, options: Sequence[tuple[str, Any]]
) -> grpc.aio.Channel:
    """Open a gRPC channel. Call this on :func:`event_loop`: a channel belongs to the loop that made it."""
    import grpc

    # By default gRPC prints events that we report ourselves, such as an agent that stops. It reads this
    # variable once, at its first channel. Jobs must not inherit it.
    quiet = next(_opened_channels) == 0 and "GRPC_VERBOSITY" not in os.environ
    if quiet:
        os.environ["GRPC_VERBOSITY"] = "ERROR"
    try:
        return grpc.aio.secure_channel(address, credentials, options=options)
    finally:
        if quiet:
            del os.environ["GRPC_VERBOSITY"]


def try_port(host: str, port: int, seconds: float) -> None:
    """Open a TCP connection, and close it at once.

    :raises OSError: it is refused, or there is no answer within `seconds`.
    """
    import socket

    socket.create_connection((host, port), seconds).close()


def shared_store(connect: Callable[[], _T]) -> _T:
    """Return this process's client of the cluster's shared store.

    :param connect: returns the client of etcd or Kubernetes. Those lie in a layer above this module.
    """
    return connect()
