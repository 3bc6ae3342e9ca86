"""The threads that send as many requests as a window allows."""

from __future__ import annotations

import threading
import weakref

import pytest

from cw_snapshot.storage.request_pool import RequestPool
from cw_snapshot.storage.request_window import RequestWindow


def test_a_signal_during_a_threads_start_runs_nothing_twice(monkeypatch: pytest.MonkeyPatch) -> None:
    start, started, calls = threading.Thread.start, [], []

    def interrupted(thread: threading.Thread) -> None:
        start(thread)
        started.append(thread)
        raise KeyboardInterrupt

    pool = RequestPool(RequestWindow(1), "test", None)
    with monkeypatch.context() as patched, pytest.raises(KeyboardInterrupt):
        patched.setattr(threading.Thread, "start", interrupted)
        pool.submit(lambda: calls.append("upload"))
    started[0].join()
    assert calls == ["upload"]
    pool.join()


def test_a_thread_keeps_no_finished_work_alive() -> None:
    """An upload's function refers to its pack's buffer, which the writer may have to give up."""
    queued, kept = threading.Event(), []
    pool = RequestPool(RequestWindow(1), "test", None)

    def first() -> None:
        queued.wait()

    reference = weakref.ref(first)
    pool.submit(first)
    pool.submit(lambda: kept.append(reference()))
    del first
    queued.set()
    pool.join()
    assert kept == [None]
