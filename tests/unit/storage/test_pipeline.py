from __future__ import annotations

import threading
import time
from functools import partial
from itertools import count

import pytest

from cw_snapshot.errors import InternalError
from cw_snapshot.storage.errors import StoppedError
from cw_snapshot.storage.pipeline import (
    BufferPool,
    PipelineMonitor,
    Turns,
    WorkerPool,
    WorkQueue,
    run_workers,
)
from cw_snapshot.storage.read.fetch_stage import run_with_prefetch
from cw_snapshot.storage.request_window import RequestWindow
from tests.support.engine import eventually


class Broken(Exception):  # noqa: N818
    pass


def test_a_crew_works_off_everything() -> None:
    done: list[int] = []
    run_workers(PipelineMonitor(), range(1000), lambda: done.append, name="t", threads=4)
    assert sorted(done) == list(range(1000))


def test_every_thread_is_initialised_before_it_works() -> None:
    ready = threading.local()
    calls: list[int] = []

    def init() -> None:
        ready.yes = True
        calls.append(1)

    def work(_: int) -> None:
        assert ready.yes

    run_workers(PipelineMonitor(), range(50), lambda: work, name="t", threads=3, worker_init=init)
    assert len(calls) == 3


@pytest.mark.parametrize("where", ["init", "worker", "work"])
def test_the_first_failure_stops_all_and_is_raised(where: str) -> None:
    done: list[int] = []

    def fail() -> None:
        raise Broken(where)

    def work(item: int) -> None:
        if where == "work" and item == 10:
            fail()
        done.append(item)

    def worker():  # type: ignore[no-untyped-def]
        if where == "worker":
            fail()
        return work

    init = fail if where == "init" else None
    with pytest.raises(Broken, match=where):
        run_workers(PipelineMonitor(), range(100_000), worker, name="t", threads=2, worker_init=init)
    assert len(done) < 100_000


def test_a_stopped_error_of_another_operation_is_a_failure_here() -> None:
    """Swallowed as "somebody else reports it", it would make an incomplete operation look complete."""

    def work(_: int) -> None:
        raise StoppedError(what="elsewhere")

    with pytest.raises(StoppedError, match="elsewhere"):
        run_workers(PipelineMonitor(), [1], lambda: work, name="t", threads=1)


def test_waits_end_when_the_operation_fails() -> None:
    monitor = PipelineMonitor()
    channel: WorkQueue[int] = WorkQueue(monitor)
    pool = BufferPool(monitor, object, 1)
    pool.take()
    seen: list[BaseException | None] = []

    def wait_for(thing: str) -> None:
        try:
            channel.get() if thing == "channel" else pool.take()
        except StoppedError as error:
            seen.append(error.__cause__)

    threads = [threading.Thread(target=wait_for, args=(thing,)) for thing in ("channel", "pool")]
    for thread in threads:
        thread.start()
    time.sleep(0.05)
    failure = Broken("first")
    monitor.fail(failure)
    monitor.fail(Broken("second"))
    for thread in threads:
        thread.join(5)
        assert not thread.is_alive()
    assert seen == [failure, failure]


def test_a_failure_is_raised_once_then_given_as_the_cause() -> None:
    monitor = PipelineMonitor()
    monitor.check()
    failure = Broken("x")
    monitor.fail(failure)
    with pytest.raises(Broken), monitor.reporting():
        monitor.check()
    for _ in range(2):
        with pytest.raises(StoppedError, match="Broken: x") as error, monitor.reporting():
            monitor.check()
        assert error.value.__cause__ is failure


def test_who_waits_reports_the_failure_that_nobody_raised() -> None:
    monitor = PipelineMonitor()
    failure = Broken("of a worker")
    monitor.fail(failure)
    with pytest.raises(Broken) as error, monitor.reporting(), monitor.changed:
        monitor.wait(lambda: False)
    assert error.value is failure


def test_an_error_inside_fails_the_operation_and_is_not_raised_again() -> None:
    monitor = PipelineMonitor()
    with pytest.raises(Broken), monitor.reporting():
        raise Broken("x")
    with pytest.raises(StoppedError):
        monitor.check()


def test_an_interrupt_ends_the_crew(monkeypatch: pytest.MonkeyPatch) -> None:
    release = threading.Event()
    join = WorkerPool.join
    calls = []

    def interrupted(self: WorkerPool[int]) -> None:
        calls.append(1)
        if len(calls) == 1:
            raise KeyboardInterrupt
        release.set()
        join(self)

    monkeypatch.setattr(WorkerPool, "join", interrupted)
    with pytest.raises(KeyboardInterrupt):
        run_workers(PipelineMonitor(), range(1000), lambda: lambda _: release.wait(5), name="t", threads=2)
    assert len(calls) == 2


def test_a_pool_makes_no_more_than_its_limit() -> None:
    monitor, made = PipelineMonitor(), []
    pool = BufferPool(monitor, lambda: made.append(1) or object(), 3)

    def use(_: int) -> None:
        thing = pool.take()
        assert pool.taken <= 3
        pool.give(thing)

    run_workers(monitor, range(500), lambda: use, name="t", threads=8)
    assert 1 <= len(made) <= 3
    assert pool.taken == 0


def test_threads_that_can_not_be_started_leave_none_behind(monkeypatch: pytest.MonkeyPatch) -> None:
    start, started = threading.Thread.start, []

    def limited(self: threading.Thread) -> None:
        if len(started) == 2:
            raise RuntimeError("can't start new thread")
        started.append(self)
        start(self)

    monkeypatch.setattr(threading.Thread, "start", limited)
    monitor = PipelineMonitor()
    with pytest.raises(RuntimeError):
        WorkerPool(monitor, WorkQueue(monitor), lambda: lambda _: None, name="t", threads=4)
    for thread in started:
        thread.join(5)
        assert not thread.is_alive()


@pytest.mark.parametrize("threads", [0, -1])
def test_nobody_at_work_is_an_error(threads: int) -> None:
    """Otherwise nothing would be done, and it would look like success."""
    with pytest.raises(InternalError):
        run_workers(PipelineMonitor(), [1], lambda: lambda _: None, name="t", threads=threads)


def test_what_is_next_is_fetched_while_others_work() -> None:
    """As far ahead as there are threads, and no further."""
    fetched: list[int] = []
    done: list[int] = []
    all_there = threading.Event()

    def fetch(item: int) -> int:
        fetched.append(item)
        if len(fetched) == 5:  # 3 fetchers and 2 workers, of whom none has finished
            all_there.set()
        return item

    def work(item: int) -> None:
        assert all_there.wait(60)
        assert len(fetched) <= len(done) + 5
        done.append(item)

    run_with_prefetch(PipelineMonitor(), range(100), fetch, lambda: work, name="t", fetchers=3, threads=2)
    assert sorted(done) == list(range(100))
    run_with_prefetch(PipelineMonitor(), [], fetch, lambda: work, name="t", fetchers=3, threads=2)
    assert len(done) == 100


@pytest.mark.parametrize(("slow", "most"), [("fetch", 40), ("work", 2)])
def test_more_fetchers_start_only_while_the_workers_wait(
    monkeypatch: pytest.MonkeyPatch, slow: str, most: int
) -> None:
    fetchers: set[threading.Thread] = set()
    done: list[int] = []
    monkeypatch.setattr("cw_snapshot.storage.read.fetch_stage._REMOTE_SECONDS", 60)
    awaited = count(step=slow == "fetch")
    monkeypatch.setattr(WorkQueue, "awaited_items", property(lambda _: next(awaited), lambda *_: None), False)

    def begin() -> None:
        if "fetch" in threading.current_thread().name:
            fetchers.add(threading.current_thread())

    options = {"name": "t", "fetchers": 2, "threads": 2, "window": RequestWindow(40), "worker_init": begin}
    run_with_prefetch(PipelineMonitor(), range(200), int, lambda: done.append, **options)
    assert sorted(done) == list(range(200)) and len(fetchers) == most
    assert not any(thread.is_alive() for thread in fetchers)


def test_a_queue_counts_the_items_that_a_reader_waited_for() -> None:
    queue: WorkQueue[int] = WorkQueue(PipelineMonitor())
    threading.Thread(target=queue.get, daemon=True).start()
    eventually("it waits", lambda: queue._idle)
    queue.put(1)
    queue.put(2)
    assert queue.awaited_items == 1


def test_a_store_that_is_slow_to_answer_gets_the_whole_window_at_once() -> None:
    together = threading.Barrier(8)
    options = {"name": "t", "fetchers": 2, "threads": 1, "window": RequestWindow(8)}
    run_with_prefetch(PipelineMonitor(), range(8), lambda _: together.wait(60) + 1, lambda: int, **options)


def test_fetchers_pause_when_the_window_shrinks() -> None:
    window, together, flying, most = RequestWindow(8), threading.Barrier(8), set(), []

    def fetch(item: int) -> int:
        if item < 8:
            together.wait(60)
            window.size = 2
        else:
            flying.add(item)
            most.append(len(flying))
            time.sleep(0.001)
            flying.remove(item)
        return item

    options = {"name": "t", "fetchers": 8, "threads": 2, "window": window}
    run_with_prefetch(PipelineMonitor(), range(100), fetch, lambda: int, **options)
    assert len(most) == 92 and max(most) <= 2


@pytest.mark.parametrize("where", ["fetch", "work"])
def test_a_failure_ahead_or_behind_stops_both(where: str) -> None:
    done: list[int] = []

    def step(name: str, item: int) -> int:
        if name == where and item == 10:
            raise Broken(where)
        done.append(item)
        return item

    fetch, work = partial(step, "fetch"), partial(step, "work")
    with pytest.raises(Broken, match=where):
        run_with_prefetch(
            PipelineMonitor(), range(100_000), fetch, lambda: work, name="t", fetchers=2, threads=2
        )
    assert len(done) < 100_000


def test_turns_are_taken_in_order_whoever_comes_first() -> None:
    monitor = PipelineMonitor()
    turns, order = Turns(monitor), []

    def take(turn: int) -> None:
        turns.wait(turn)
        order.append(turn)
        turns.end()

    run_workers(monitor, range(15, -1, -1), lambda: take, name="test", threads=16)
    assert order == list(range(16))


def test_an_item_wakes_one_thread_and_it_is_the_last_that_worked() -> None:
    monitor = PipelineMonitor()
    queue: WorkQueue[int] = WorkQueue(monitor)
    names: list[str] = []

    def work(_: int) -> None:
        names.append(threading.current_thread().name)

    workers = WorkerPool(monitor, queue, lambda: work, name="test", threads=16)
    for item in range(10):
        eventually("all wait", lambda: len(queue._idle) == 16)
        queue.put(item)
    eventually("all are done", lambda: len(names) == 10)
    queue.close()
    workers.join()
    assert len(set(names)) == 1
