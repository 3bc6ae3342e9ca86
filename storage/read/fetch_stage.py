"""Threads that fetch ahead of those that process, and become more while the store is the bottleneck."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from typing import Generic, TypeVar

from cw_snapshot.storage.pipeline import BufferPool, PipelineMonitor, WorkerPool, WorkQueue
from cw_snapshot.storage.request_window import RequestWindow

T = TypeVar("T")
U = TypeVar("U")
_REMOTE_SECONDS = 0.1
"""A fetch that takes longer has waited for a network, and not for a processor or a local disk."""


def run_with_prefetch(
    monitor: PipelineMonitor,
    items: Sequence[T],
    fetch: Callable[[T], U],
    worker: Callable[[], Callable[[U], None]],
    *,
    name: str,
    fetchers: int,
    threads: int,
    window: RequestWindow | None = None,
    worker_init: Callable[[], None] | None = None,
) -> None:
    """Process `items` in two stages: `fetchers` threads call `fetch` on each item, in order, and `threads`
    other threads process the fetched results. Raise the first failure once all threads have exited.

    Waiting for the store and computing thus overlap. To bound memory, there are never more fetched results
    than threads in both stages together.

    :param window: its `size` is the most fetches at once, and may change as `fetch` times its requests. Up
        to that number, more fetchers start whenever a worker had to wait for a result.
    """
    if not items:
        return
    # With one item nothing can overlap, and threads cost more than a small read.
    if len(items) == 1 and worker_init is None:
        with monitor.reporting():
            work = worker()
            work(fetch(items[0]))
        return
    stage = _FetchStage(
        monitor,
        items,
        fetch,
        window or RequestWindow(fetchers),
        workers=threads,
        name=name,
        worker_init=worker_init,
    )

    def make_worker() -> Callable[[U], None]:
        work = worker()

        def work_and_free_place(result: U) -> None:
            work(result)
            stage.room.give(None)

        return work_and_free_place

    workers = WorkerPool(
        monitor, stage.fetched, make_worker, name=name, threads=threads, worker_init=worker_init
    )
    try:
        with monitor.reporting():
            stage.start(fetchers)
            workers.join()
            monitor.check()
    finally:
        workers.join()
        stage.join()


class _FetchStage(Generic[T, U]):
    """The fetching threads of `run_with_prefetch`."""

    def __init__(
        self,
        monitor: PipelineMonitor,
        items: Sequence[T],
        fetch: Callable[[T], U],
        window: RequestWindow,
        workers: int,
        name: str,
        worker_init: Callable[[], None] | None,
    ) -> None:
        self._monitor = monitor
        self._fetch = fetch
        self._window = window
        self._worker_count = workers
        self._name = f"{name}-fetch"
        self._worker_init = worker_init
        self._to_fetch = WorkQueue(monitor, items)
        self._to_fetch.close()
        self._unfetched_count = len(items)
        self._pools: list[WorkerPool[T]] = []
        self._fetcher_count = 0
        self._first_fetch_ended = threading.Event()
        # `_in_flight` and `room` hold no buffers. They are semaphores that can be resized, and whose waits
        # end at the first failure.
        self._in_flight = BufferPool(monitor, make=object, limit=0)
        self.fetched: WorkQueue[U] = WorkQueue(monitor)
        self.room = BufferPool(monitor, make=object, limit=0)
        """Limits the results in memory. A fetcher takes a place before it fetches, and the worker that has
        processed the result gives it back.
        """

    def start(self, fetchers: int) -> None:
        """Start `fetchers` threads, and all that the window allows if the first result is slow to come."""
        self._add_fetchers(fetchers)
        if not self._first_fetch_ended.wait(_REMOTE_SECONDS):
            self._add_fetchers(self._window.size)

    def _add_fetchers(self, count: int) -> None:
        """Start up to `count` more threads, as far as the window and the items left have use for them. Even
        with a count of 0, this resizes both semaphores to fit the window's present size.
        """
        with self._monitor.changed:
            useful_fetchers = min(self._window.size, self._unfetched_count)
            count = max(0, min(count, useful_fetchers - self._fetcher_count))
            self._fetcher_count += count
            self._in_flight.resize(self._window.size)
            self.room.resize(min(self._fetcher_count, self._window.size) + self._worker_count)
            if count:
                pool = WorkerPool(
                    self._monitor,
                    self._to_fetch,
                    lambda: self._fetch_item,
                    name=self._name,
                    threads=count,
                    worker_init=self._worker_init,
                )
                self._pools.append(pool)

    def join(self) -> None:
        """Wait for the threads, and drop them: they refer to this object, and such a cycle would keep the
        caller's buffers until the next garbage collection.
        """
        while self._pools:  # a fetcher adds a pool only before it ends
            self._pools.pop().join()

    def _fetch_item(self, item: T) -> None:
        self.room.take()
        self._in_flight.take()
        started_at = time.monotonic()
        awaited_before = self.fetched.awaited_items
        try:
            result = self._fetch(item)
        finally:
            self._first_fetch_ended.set()
        with self._monitor.changed:
            self.fetched.put(result)
            self._unfetched_count -= 1
            if not self._unfetched_count:
                self.fetched.close()

            # If a worker had to wait for a result, fetching is the bottleneck. A remote store then gets the
            # whole window at once, and a local one gets one more thread.
            more_fetchers = 0
            worker_has_waited = self.fetched.awaited_items > awaited_before
            if worker_has_waited and not self._to_fetch.empty:
                is_remote = time.monotonic() - started_at > _REMOTE_SECONDS
                more_fetchers = self._window.size if is_remote else 1
            self._add_fetchers(more_fetchers)
            self._in_flight.give(None)
