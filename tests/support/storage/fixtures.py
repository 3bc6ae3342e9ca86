"""Fixtures of the storage tests. All of them are pure: no root, no network, no other process' memory."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator

import pytest
from hypothesis import HealthCheck, settings

from cw_snapshot.storage.catalog.repository import Repository
from tests.support.storage.doubles import SMALL_CHUNKS, Clock, MemoryBackend

settings.register_profile(
    "storage", deadline=None, max_examples=60, suppress_health_check=[HealthCheck.function_scoped_fixture]
)
settings.load_profile("storage")


@pytest.fixture(autouse=True)
def no_leaked_threads() -> Iterator[None]:
    """Every test ends with the threads that it began with."""
    before = set(threading.enumerate())
    yield
    deadline = time.monotonic() + 5
    while leaked := [t for t in threading.enumerate() if t not in before and t.is_alive()]:
        assert time.monotonic() < deadline, f"threads leaked: {leaked}"
        time.sleep(0.01)


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    """The time of this machine, and of a store that is given it."""
    clock = Clock()
    clock.rule(monkeypatch)
    return clock


@pytest.fixture
def backend(request: pytest.FixtureRequest) -> MemoryBackend:
    """Has the time of the test's `clock`, where it has one."""
    if "clock" in request.fixturenames:
        return MemoryBackend(request.getfixturevalue("clock"))
    return MemoryBackend()


@pytest.fixture
def repository(backend: MemoryBackend) -> Repository:
    """A new repository in memory that cuts small chunks."""
    return Repository.init(backend, chunker=SMALL_CHUNKS)
