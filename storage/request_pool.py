"""Timing real requests for a `RequestWindow`, and threads that send as many as the window allows."""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager

from cw_snapshot.storage.request_window import RequestWindow


class _ThreadsRequest(threading.local):
    retried = False


_current = _ThreadsRequest()


def note_retry() -> None:
    """Note that the store has refused or dropped the calling thread's request. A backend calls this before
    it tries again.
    """
    _current.retried = True


class TimedRequestWindow(RequestWindow):
    """A `RequestWindow` that times requests by the machine's clock. `request` is thread-safe."""

    def __init__(self, most: int, first: int = 0) -> None:
        super().__init__(most, first)
        self._lock = threading.Lock()

    @contextmanager
    def request(self, nbytes: int) -> Iterator[None]:
        """Time the block as one request that carries `nbytes`."""
        _current.retried = False
        with self._lock:
            start = self.begin(time.monotonic())
        try:
            yield
        finally:
            with self._lock:
                self.end(start, nbytes, time.monotonic(), retried=_current.retried)


class RequestPool:
    """Runs functions in the order of their arrival, as many at once as `window` allows. A thread exists only
    while it has work. Thread-safe.

    :param worker_init: called first in each thread. An error of it fails the thread's first function.
    """

    def __init__(self, window: RequestWindow, name: str, worker_init: Callable[[], None] | None) -> None:
        self._window = window
        self._name = name
        self._worker_init = worker_init
        self._waiting: deque[tuple[Callable[[], None], Future[None]]] = deque()
        self._unfinished = 0
        self._working: set[threading.Thread] = set()
        self._threads: list[threading.Thread] = []
        """Also those that have left `_working`, and may not have ended yet."""
        self._ended = threading.Condition()

    def submit(self, work: Callable[[], None]) -> Future[None]:
        """Queue `work`.

        :raises RuntimeError: there is no thread, and none can be started.
        """
        future: Future[None] = Future()
        with self._ended:
            self._unfinished += 1
            self._waiting.append((work, future))
            self._start_threads()
        return future

    def join(self) -> None:
        """Wait until all functions have returned, and the threads have ended."""
        with self._ended:
            self._ended.wait_for(lambda: not self._working)
        for thread in self._threads:
            thread.join()

    def _start_threads(self) -> None:
        """Start as many threads as the window allows and there is work for.

        A thread gets no function as an argument, but takes its work from the queue. So if a signal's
        exception interrupts a start, no function runs twice. And no thread keeps a function's buffer alive
        through its arguments.
        """
        while len(self._working) < min(self._window.size, self._unfinished):
            thread = threading.Thread(target=self._run, name=self._name)
            try:
                thread.start()
            except RuntimeError:  # a limit on tasks: the threads that exist do the work
                if not self._working:
                    raise
                return
            self._working.add(thread)
            self._threads = [*filter(threading.Thread.is_alive, self._threads), thread]

    def _run(self) -> None:
        prepare = self._worker_init
        for task in iter(self._next_task, None):
            work, future = task
            try:
                if prepare is not None:
                    prepare()
                    prepare = None
                work()
            except BaseException as error:  # a thread has nobody to raise it to
                future.set_exception(error)
            else:
                future.set_result(None)
            with self._ended:
                self._unfinished -= 1

    def _next_task(self) -> tuple[Callable[[], None], Future[None]] | None:
        """Return the calling thread's next function; None if the thread is to end."""
        with self._ended:
            self._working.add(threading.current_thread())  # if its start was interrupted
            if self._waiting and len(self._working) <= self._window.size:
                self._start_threads()  # the window may have grown
                return self._waiting.popleft()
            self._working.remove(threading.current_thread())
            self._ended.notify_all()
            return None
