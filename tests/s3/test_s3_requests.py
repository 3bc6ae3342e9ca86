"""What reading a repository's small objects costs in requests."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.backends.urls import open_backend
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import CommitDamagedError, ObjectMissingError
from tests.support.s3.memory_store import MemoryStore, Request, memory_store


@pytest.fixture
def store(tmp_path: Path) -> Iterator[MemoryStore]:
    with memory_store(tmp_path, tls=False) as served:
        yield served


def test_a_small_object_costs_one_request(store: MemoryStore, monkeypatch: pytest.MonkeyPatch) -> None:
    commit = Repository.init(open_backend(store.url)).commit(job="job", incarnation=0, nodes=[])
    requests: list[str] = []
    monkeypatch.setattr(Request, "log_request", lambda request, *_: requests.append(request.command))
    store.connections.clear()
    assert Repository.open(store.url).read_commit(commit.ref) == commit
    assert requests == ["GET", "GET"]
    assert len(store.connections) == 1


def test_an_object_that_is_too_large_or_missing(store: MemoryStore) -> None:
    backend = open_backend(store.url)
    store.objects |= {"x/empty": b"", "x/ten": bytes(10)}
    assert layout.read_whole(backend, "empty", limit=10, damaged=CommitDamagedError) == b""
    assert layout.read_whole(backend, "ten", limit=10, damaged=CommitDamagedError) == bytes(10)
    with pytest.raises(ObjectMissingError):
        layout.read_whole(backend, "none", limit=10, damaged=CommitDamagedError)
    store.send_body = lambda *_: None  # a client that reads the body waits for it
    with pytest.raises(CommitDamagedError, match="it has 10 bytes, more than the 9 allowed"):
        layout.read_whole(backend, "ten", limit=9, damaged=CommitDamagedError)
