"""Lets a drill, which runs in an empty network namespace, reach the store through the host's network.

Network namespaces are per thread. The threads that access the store start first and stay in the host's
namespace; then the drill's own thread leaves it.
"""

from __future__ import annotations

import ctypes
import os
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import ParamSpec, TypeVar

from cw_snapshot._system.libc import CLONE_NEWNET, LIBC
from cw_snapshot.storage.backends.backend import Backend, StoredObject
from cw_snapshot.storage.pages import Bytes

P = ParamSpec("P")
T = TypeVar("T")


def enter_empty_network() -> None:
    """Put this thread, and the threads and processes that it starts from now on, into a new, empty network
    namespace.

    :raises OSError: it is not allowed.
    """
    if LIBC.unshare(CLONE_NEWNET) != 0:
        error_number = ctypes.get_errno()
        raise OSError(error_number, os.strerror(error_number), "a new network namespace")


class HostNetworkBackend(Backend):
    """A backend that calls another one from threads in the host's network namespace.

    The threads start in the constructor, so create it before :func:`enter_empty_network`.

    :param threads: maximum concurrent calls; further calls wait.
    """

    def __init__(self, inner: Backend, threads: int) -> None:
        self._inner = inner
        self._pool = ThreadPoolExecutor(threads, thread_name_prefix="store")
        # A pool starts its threads lazily, in the network namespace of whoever submits a call. Keeping each
        # thread busy at a barrier makes the pool start all of them now.
        all_started = threading.Barrier(threads + 1)
        for _ in range(threads):
            self._pool.submit(all_started.wait)
        all_started.wait()

    def _call_on_host(self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        return self._pool.submit(function, *args, **kwargs).result()

    @property
    def location(self) -> str:
        return self._inner.location

    def put(self, name: str, data: Bytes) -> None:
        self._call_on_host(self._inner.put, name, data)

    def put_if_absent(self, name: str, data: Bytes) -> bool:
        return self._call_on_host(self._inner.put_if_absent, name, data)

    def get_range(self, name: str, offset: int = 0, length: int | None = None) -> Bytes:
        return self._call_on_host(self._inner.get_range, name, offset, length)

    def list(self, prefix: str) -> Iterator[StoredObject]:
        # The listing is lazy, so it must be read to its end in the host's thread.
        return iter(self._call_on_host(lambda: [*self._inner.list(prefix)]))

    def head(self, name: str) -> int | None:
        return self._call_on_host(self._inner.head, name)

    def delete(self, name: str) -> None:
        self._call_on_host(self._inner.delete, name)

    def clock(self) -> float | None:
        return self._call_on_host(self._inner.clock)

    def check_writable(self) -> None:
        self._call_on_host(self._inner.check_writable)
