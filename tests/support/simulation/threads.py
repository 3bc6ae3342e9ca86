"""Events, locks, queues, futures, pools and event loops that block on virtual time."""

from __future__ import annotations

import asyncio
import concurrent.futures
import queue
from collections import deque
from collections.abc import Callable, Coroutine, Iterable, Iterator
from functools import partial
from itertools import count
from typing import Any

from tests.support.simulation.scheduler import Process, Thread, scheduler


class Event:
    def __init__(self) -> None:
        self._is_set = False
        self._waiters: list[Thread] = []

    def is_set(self) -> bool:
        return self._is_set

    def set(self) -> None:
        self._is_set = True
        scheduler.wake_all(self._waiters)

    def clear(self) -> None:
        self._is_set = False

    def wait(self, timeout: float | None = None) -> bool:
        return scheduler.wait_until(self.is_set, self._waiters, timeout)


class Lock:
    """Each process has its own state of a lock, since all of them share the locks that modules define."""

    def __init__(self) -> None:
        self._holders: list[Process] = []
        self._waiters: list[Thread] = []

    def locked(self) -> bool:
        return scheduler.process in self._holders

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        patience = None if timeout < 0 else timeout
        if not scheduler.wait_until(lambda: not self.locked(), self._waiters, patience if blocking else 0):
            return False
        self._holders.append(scheduler.process)
        return True

    def release(self) -> None:
        self._holders.remove(scheduler.process)
        scheduler.wake_all(self._waiters)

    __enter__ = acquire

    def __exit__(self, *_: object) -> None:
        self.release()


class Queue:
    def __init__(self) -> None:
        self._items: deque[Any] = deque()
        self._waiters: list[Thread] = []

    def empty(self) -> bool:
        return not self._items

    def put(self, item: Any) -> None:
        self._items.append(item)
        scheduler.wake_all(self._waiters)

    def get(self, timeout: float | None = None) -> Any:
        if not scheduler.wait_until(lambda: self._items, self._waiters, timeout):
            raise queue.Empty
        return self._items.popleft()


class Timer:
    def __init__(self, seconds: float, work: Callable[[], object]) -> None:
        cancelled = Event()
        self.cancel = cancelled.set
        scheduler.start_thread(lambda: cancelled.wait(seconds) or work())


class Future(concurrent.futures.Future):
    def __init__(self) -> None:
        super().__init__()
        self.ended = Event()
        self.add_done_callback(lambda _: self.ended.set())

    def result(self, timeout: float | None = None) -> Any:
        self.ended.wait(timeout)
        return super().result(0)

    def exception(self, timeout: float | None = None) -> BaseException | None:
        self.ended.wait(timeout)
        return super().exception(0)

    def compute(self, work: Callable[[], Any]) -> None:
        if self.set_running_or_notify_cancel():
            try:
                self.set_result(work())
            except BaseException as error:
                self.set_exception(error)


def in_background(work: Callable[[], Any]) -> Future:
    future = Future()
    scheduler.start_thread(partial(future.compute, work))
    return future


def as_completed(futures: Iterable[Future]) -> Iterator[Future]:
    ended = Queue()
    pending = list(futures)
    for future in pending:
        future.add_done_callback(ended.put)
    return (ended.get() for _ in pending)


def completed_within(futures: Iterable[Future], seconds: float) -> list[Future]:
    deadline = scheduler.now + seconds
    return [future for future in list(futures) if future.ended.wait(deadline - scheduler.now)]


class ThreadPool(concurrent.futures.Executor):
    """Gives every task a thread. No simulated cluster is large enough to fill one of the product's pools."""

    def __init__(self, *_: object, **__: object) -> None:
        self._unfinished: dict[Future, None] = {}

    def submit(self, work: Callable[..., Any], /, *arguments: Any, **named: Any) -> Future:
        future = in_background(partial(work, *arguments, **named))
        self._unfinished[future] = None
        future.add_done_callback(self._unfinished.pop)
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        # A real pool has begun its tasks by now, so `cancel_futures` finds none.
        for future in list(self._unfinished) if wait else ():
            future.ended.wait()


class _NumberedTask(asyncio.Task):
    """Has a hash that does not depend on its address, so that a set of tasks has one order in every run."""

    _numbers = count()

    def __init__(self, *arguments: Any, **named: Any) -> None:
        self._number = next(self._numbers)
        super().__init__(*arguments, **named)

    def __hash__(self) -> int:
        return self._number


class EventLoop(asyncio.BaseEventLoop):
    """asyncio's own loop. Where that waits for sockets, this blocks its thread."""

    def __init__(self) -> None:
        super().__init__()
        self.process = scheduler.process
        self._selector = self
        self._default_executor = ThreadPool()
        self._sleepers: list[Thread] = []
        self.set_task_factory(lambda loop, work, **named: _NumberedTask(work, loop=loop, **named))

    def select(self, timeout: float | None) -> tuple[()]:
        if timeout != 0:
            self._sleepers[:] = [scheduler.thread]
            scheduler.block(timeout)
            self._sleepers.clear()
        return ()

    def time(self) -> float:
        return scheduler.now - self.process.machine.booted

    def add_signal_handler(self, number: int, handler: Callable[[], object]) -> None:
        self.process.handlers[number] = lambda *_: self.call_soon_threadsafe(handler)

    def _process_events(self, _: object) -> None:
        pass

    def _write_to_self(self) -> None:
        scheduler.wake_all(self._sleepers)

    def __del__(self) -> None:
        pass


def event_loop() -> EventLoop:
    private = scheduler.process.private
    if EventLoop not in private:
        private[EventLoop] = EventLoop()
        scheduler.start_thread(private[EventLoop].run_forever)
    return private[EventLoop]


def wait_for(work: Coroutine[Any, Any, Any]) -> Any:
    loop = event_loop()
    ended = Event()
    task = loop.create_task(work)
    task.add_done_callback(lambda _: ended.set())
    loop._write_to_self()
    ended.wait()
    if task.cancelled():
        raise concurrent.futures.CancelledError
    return task.result()
