"""Worker threads, queues and buffer pools that all stop at the first failure.

The threads of one piece of work, such as storing or reading a tree, share one `PipelineMonitor`, which
records their first error. From then on, every wait in any of these threads ends at once with `StoppedError`.
So no thread outlives the work, and the first error is the one that is reported.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Generic, TypeVar

from cw_snapshot.errors import InternalError
from cw_snapshot.storage.errors import StoppedError

T = TypeVar("T")


class PipelineMonitor:
    """What the threads of one piece of work, such as storing a tree, share so that all stop when one fails: a
    condition variable, and the first error that any of them raised.
    """

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._waiting: list[threading.Condition] = []
        """The condition variable of each thread that is waiting now."""
        self.changed = self.condition()
        """The condition variable whose lock protects the queues, buffer pools and other state that the worker
        threads share. Whoever changes such other state notifies it; queues and pools have their own.
        """
        self.failure: BaseException | None = None
        self._reported = False
        """Whether `failure` has been raised to a caller, which happens only once."""

    def condition(self) -> threading.Condition:
        """Return a new condition variable for `wait`, with the lock of `changed`. With one for each thing to
        wait for, a change wakes only a thread that can use it.
        """
        return threading.Condition(self._lock)

    def fail(self, error: BaseException, *, reported: bool = False) -> None:
        """Record `error` as the reason to stop all threads that share this monitor, and wake them. An earlier
        error is not replaced.

        :param reported: the calling thread raises `error` itself, so `check` must not raise it a second time.
        """
        with self.changed:
            if self.failure is None:
                self.failure = error
                self._reported = reported
            for condition in (self.changed, *self._waiting):
                condition.notify_all()

    def failed(self) -> bool:
        return self.failure is not None

    def check(self) -> None:
        """Raise if one of the threads that share this monitor has failed. The first call raises that thread's
        own error; later calls raise a `StoppedError` with that error as its cause.
        """
        with self.changed:
            failure = self.failure
            was_reported = self._reported
            self._reported = True
        if failure is None:
            return
        if not was_reported:
            raise failure
        raise StoppedError(what=_summary(failure)) from failure

    @contextmanager
    def reporting(self) -> Iterator[None]:
        """Wrap a block of the calling thread, so that an error in the block also stops all worker threads
        that share this monitor.

        If the block was only interrupted because a worker had failed, the worker's error is raised instead.
        That happens once; later callers get a `StoppedError` with that error as its cause.
        """
        try:
            yield
        except BaseException as error:
            self.fail(error, reported=True)
            if self.failure is not error and isinstance(error, StoppedError):
                self.check()
            raise

    def wait(self, ready: Callable[[], bool], on: threading.Condition | None = None) -> None:
        """Wait until `ready()` is true. The caller holds the lock of `changed`.

        :param on: what is notified when it may have become true: one made by `condition`, or else `changed`.
        :raises StoppedError: the operation failed.
        """
        on = on or self.changed
        self._waiting.append(on)
        try:
            on.wait_for(lambda: self.failure is not None or ready())
        finally:
            self._waiting.remove(on)
        if self.failure is not None:
            raise StoppedError(what=_summary(self.failure)) from self.failure


class WorkQueue(Generic[T]):
    """A multi-producer, multi-consumer queue between threads. It has no length limit of its own: producers
    are held back by the limited number of buffers (`BufferPool`) that the queued items occupy.
    """

    def __init__(self, monitor: PipelineMonitor, items: Iterable[T] = ()) -> None:
        self._monitor = monitor
        self._items = deque(items)
        self._closed = False
        self._idle: list[threading.Condition] = []
        """One for each waiting reader. The last to come is woken first: its memory is still in the CPU's
        cache, and threads that are not needed never touch theirs.
        """
        self.awaited_items = 0
        """How many items a reader was already waiting for when they were put."""

    def put(self, item: T) -> None:
        with self._monitor.changed:
            self._items.append(item)
            if self._idle:
                self.awaited_items += 1
                self._idle.pop().notify()

    @property
    def empty(self) -> bool:
        """Whether the queue holds no item now."""
        return not self._items

    def close(self) -> None:
        """Accept no more items: readers finish when the queue is empty."""
        with self._monitor.changed:
            self._closed = True
            while self._idle:
                self._idle.pop().notify()

    def get(self) -> T | None:
        """Wait for the next item and return it. Return None once the queue is closed and empty."""
        with self._monitor.changed:
            self._monitor.wait(lambda: True)  # raises after a failure
            while not self._items and not self._closed:
                self._sleep()
            return self._items.popleft() if self._items else None

    def _sleep(self) -> None:
        """Wait until `put` or `close` takes this reader out of `_idle`."""
        wakeup = self._monitor.condition()
        self._idle.append(wakeup)
        self._monitor.wait(lambda: wakeup not in self._idle, wakeup)


class Turns:
    """Lets threads do one step in a fixed order: turn 0, then turn 1, and so on."""

    def __init__(self, monitor: PipelineMonitor) -> None:
        self._monitor = monitor
        self._current = 0
        self._waiting: dict[int, threading.Condition] = {}

    def wait(self, turn: int) -> None:
        """Wait until all turns before `turn` have ended."""
        with self._monitor.changed:
            if self._current < turn:
                wakeup = self._waiting.setdefault(turn, self._monitor.condition())
                self._monitor.wait(lambda: self._current >= turn, wakeup)

    def end(self) -> None:
        """End the current turn."""
        with self._monitor.changed:
            self._current += 1
            following = self._waiting.pop(self._current, None)
            if following:
                following.notify_all()


class BufferPool(Generic[T]):
    """A pool of at most `limit` reusable buffers, each created when it is first needed."""

    def __init__(self, monitor: PipelineMonitor, make: Callable[[], T], limit: int) -> None:
        self._monitor = monitor
        self._make = make
        self._limit = limit
        self._created = 0
        self._free: list[T] = []
        self._freed = monitor.condition()

    @property
    def available(self) -> bool:
        """Whether the pool can hand out a buffer now, without waiting for one to be returned. The caller must
        hold the lock `PipelineMonitor.changed`.
        """
        return bool(self._free) or self._created < self._limit

    @property
    def taken(self) -> int:
        """The number of buffers in use. The caller must hold the lock `PipelineMonitor.changed`."""
        return self._created - len(self._free)

    def take(self) -> T:
        with self._monitor.changed:
            self._monitor.wait(lambda: self.available, self._freed)
            if self._free:
                return self._free.pop()
            self._created += 1
        return self._make()

    def give(self, item: T) -> None:
        with self._monitor.changed:
            self._free.append(item)
            self.resize(self._limit)  # wakes a waiting thread, or drops the buffer if the pool has shrunk

    @property
    def capacity(self) -> int:
        """The most buffers that can exist until the next `resize`."""
        return max(self._limit, self._created)

    def resize(self, limit: int) -> None:
        """Change how many buffers the pool may have. Buffers beyond that are dropped as soon as they are
        free.
        """
        with self._monitor.changed:
            self._limit = limit
            while self._free and self._created > limit:
                self._free.pop()
                self._created -= 1
            yet_to_create = max(0, limit - self._created)
            self._freed.notify(len(self._free) + yet_to_create)


class WorkerPool(Generic[T]):
    """Threads that process the items of a queue until it is closed or the operation fails."""

    def __init__(
        self,
        monitor: PipelineMonitor,
        channel: WorkQueue[T],
        worker: Callable[[], Callable[[T], None]],
        *,
        name: str,
        threads: int,
        worker_init: Callable[[], None] | None = None,
    ) -> None:
        """Start `threads` threads. Each first calls `worker_init`, if given, and then calls `worker()` once.
        That returns the function which this thread calls on every item that it gets from the queue `channel`.
        """
        if threads < 1:  # nobody would do the work, and nobody would notice
            raise InternalError(what=f"{threads} threads can't do any work")
        self._monitor = monitor
        self._channel = channel
        self._worker = worker
        self._worker_init = worker_init
        self._threads = [
            threading.Thread(target=self._run, name=f"{name}-{number}", daemon=True)
            for number in range(threads)
        ]
        for started, thread in enumerate(self._threads):
            try:
                thread.start()
            except BaseException as error:  # out of threads: stop the running ones
                self._threads = self._threads[:started]
                monitor.fail(error, reported=True)
                raise

    def join(self) -> None:
        """Wait until all threads have ended, which they do when the queue is closed or the
        operation fails.
        """
        for thread in self._threads:
            thread.join()

    def _run(self) -> None:
        try:
            if self._worker_init is not None:
                self._worker_init()
            work = self._worker()
            while True:
                item = self._channel.get()
                if item is None:
                    break
                work(item)
        except BaseException as error:  # a thread has nobody to raise it to
            self._monitor.fail(error)


def run_workers(
    monitor: PipelineMonitor,
    items: Iterable[T],
    worker: Callable[[], Callable[[T], None]],
    *,
    name: str,
    threads: int,
    worker_init: Callable[[], None] | None = None,
) -> None:
    """Process `items` in up to `threads` threads. Raise the first failure once all have exited."""
    tasks = list(items)
    threads = min(threads, len(tasks) or 1)
    channel = WorkQueue(monitor, tasks)
    channel.close()
    workers = WorkerPool(monitor, channel, worker, name=name, threads=threads, worker_init=worker_init)
    try:
        with monitor.reporting():
            workers.join()
            monitor.check()
    finally:
        workers.join()


def _summary(error: BaseException) -> str:
    return getattr(error, "message", None) or f"{type(error).__name__}: {error}"
