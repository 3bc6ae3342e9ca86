"""What reading a repository's small objects costs in requests."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import pytest

from cw_snapshot.storage.backends import layout, s3_clients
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


def test_a_listing_needs_no_general_parser_of_times(
    store: MemoryStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dateutil.parser.parse", None)
    store.objects["x/name"] = b""
    (listed,) = open_backend(store.url).list("")
    assert listed.modified == datetime(2026, 1, 1, tzinfo=UTC).timestamp()


@pytest.mark.parametrize(
    "text",
    ["2026-01-01T00:00:00.000Z", "Thu, 01 Jan 2026 00:00:00 GMT", "2026-01-01T01:00:00+01:00", 1767225600],
)
def test_each_spelling_of_a_time(text: str) -> None:
    assert s3_clients._parse_time(text) == datetime(2026, 1, 1, tzinfo=UTC)
