"""A directory on a file server that fails for a while."""

from __future__ import annotations

import errno
import itertools
import os
import time
from pathlib import Path

import pytest

from cw_snapshot.storage.backends import directory_retries
from cw_snapshot.storage.backends.directory import DirectoryBackend
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import ObjectUnreadableError, StoreUnreachableError
from cw_snapshot.storage.maintenance.prune import PruneOptions, prune

CHANGES = ("mkdir", "write", "fsync", "link", "replace", "unlink")
CALLS = (*CHANGES, "open", "stat", "lstat", "fstat", "scandir", "preadv", "utime")


class Clock:
    now = 0.0

    def monotonic(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds


@pytest.fixture(autouse=True)
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    monkeypatch.setattr(directory_retries, "time", clock)
    monkeypatch.setattr(os, "fsync", lambda _: None)
    return clock


@pytest.fixture
def backend(tmp_path: Path) -> DirectoryBackend:
    backend = DirectoryBackend(tmp_path / "store", create=True)
    backend.put("d/a", b"x")
    return backend


def inject(patch, calls, number, when=lambda: True, *, done=False) -> None:
    """With `done`, the server carries the call out, and only its answer is lost."""

    def faulty(real):
        def call(*arguments, **options):
            if not when():
                return real(*arguments, **options)
            if done:
                real(*arguments, **options)
            raise OSError(number, os.strerror(number))

        return call

    for name in calls:
        patch.setattr(os, name, faulty(getattr(os, name)))


@pytest.mark.parametrize("links", [True, False])
@pytest.mark.parametrize(("number", "done"), [(errno.EIO, False), (errno.ESTALE, True)])
def test_a_burst_at_any_call_changes_no_answer(tmp_path, monkeypatch, number, done, links) -> None:
    if not links:
        inject(monkeypatch, ["link"], errno.EPERM)
    for first in itertools.count():
        backend = DirectoryBackend(tmp_path / str(first), create=True)
        calls = itertools.count(-first)
        with monkeypatch.context() as patch:
            inject(patch, CHANGES if done else CALLS, number, lambda c=calls: 0 <= next(c) < 2, done=done)
            backend.put("d/a", b"data")
            answers = [backend.put_if_absent("d/b", b""), backend.put_if_absent("d/b", b"")]
            answers += [backend.head("d/a"), bytes(backend.get_range("d/a"))]
            answers += sorted(stored.name for stored in backend.list(""))
            backend.delete("d/a")
            answers.append(backend.head("d/a"))
        assert answers == [True, False, 4, b"data", "d/a", "d/b", None], first
        if next(calls) <= 0:
            break
    assert first > 10


def test_a_rival_with_the_same_bytes_wins_during_the_wait(backend, monkeypatch, clock) -> None:
    rival = DirectoryBackend(Path(backend.location))
    answers = []
    inject(monkeypatch, ["link"], errno.EIO, lambda: not clock.now)

    def sleep(seconds: float) -> None:
        clock.now += 1
        answers.append(rival.put_if_absent("turn", b""))

    clock.sleep = sleep
    answers.append(backend.put_if_absent("turn", b""))
    assert answers == [True, False]


def test_links_that_always_give_eio_are_given_up(backend, monkeypatch, clock) -> None:
    inject(monkeypatch, ["link"], errno.EIO)
    assert [backend.put_if_absent("b", b"") for _ in range(9)] == [True] + [False] * 8
    assert clock.now < 3


REQUESTS = [
    lambda backend: backend.put("d/a", b""),
    lambda backend: backend.get_range("d/a"),
    lambda backend: backend.head("d/a"),
    lambda backend: backend.delete("d/a"),
    lambda backend: list(backend.list("d/")),
    lambda backend: backend.check_writable(),
]


@pytest.mark.parametrize("send", REQUESTS)
def test_how_long_an_outage_is_waited_for(backend, monkeypatch, clock, send) -> None:
    cancelled = backend.with_cancellation(lambda: clock.now > 30)
    for view, seconds in [(cancelled, 30), (backend, 300), (DirectoryBackend(Path(backend.location)), 10)]:
        clock.now = 0
        with monkeypatch.context() as patch:
            inject(patch, ["open"], errno.ETIMEDOUT)
            with pytest.raises(StoreUnreachableError):
                send(view)
        assert clock.now == pytest.approx(seconds, abs=0.3)


@pytest.mark.parametrize("send", REQUESTS)
def test_an_unmounted_directory_is_not_an_empty_one(backend, tmp_path, send) -> None:
    Path(backend.location).rename(tmp_path / "away")
    with pytest.raises(StoreUnreachableError, match="does not exist"):
        send(backend)


def test_a_failing_disk_is_waited_for_once(backend, monkeypatch, clock) -> None:
    inject(monkeypatch, ["preadv"], errno.EIO)
    for _ in range(50):
        with pytest.raises(ObjectUnreadableError):
            backend.get_range("d/a")
    assert 10 < clock.now < 15


@pytest.mark.parametrize("large", [False, True])
def test_a_prune_removes_old_leftovers(tmp_path, large) -> None:
    Repository.init(DirectoryBackend(tmp_path), large=large)
    old = [tmp_path / folder / ".1-a.cw-staged" for folder in ("packs/ab", "manifests", "snapshots/job")]
    kept = [tmp_path / name for name in ("packs/ab/.nfs01", "packs/ab/.2-b.cw-staged", "hints/live/0/a")]
    for path in old + kept:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
    for name in ("hints/ended/0", "hints/live/1"):
        (tmp_path / name).mkdir(parents=True)
    old += [tmp_path / "hints/ended/0", tmp_path / "hints/ended"]
    for path in [*old, kept[0], kept[2].parent]:
        os.utime(path, (time.time() - 90_000,) * 2)
    kept.append(tmp_path / "hints/live/1")

    list(DirectoryBackend(tmp_path).list(""))
    assert all(path.exists() for path in old), "reading changes nothing"
    prune(Repository.open(tmp_path), PruneOptions())
    assert [path for path in old + kept if path.exists()] == kept
