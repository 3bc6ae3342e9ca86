"""A node repeats a request of its take on which the store's backend has given up."""

from __future__ import annotations

import os
from collections import Counter
from contextlib import closing
from datetime import timedelta
from pathlib import Path

import pytest

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.dataplane.cache.node_cache import NodeCache
from cw_snapshot.coordinator.dataplane.cache.repeating_backend import RepeatingBackend, UploadRepeats
from cw_snapshot.coordinator.dataplane.cache.write_backend import WriteBehindBackend
from cw_snapshot.coordinator.dataplane.page_workers.parallel_writer import ParallelWriter
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.backends.directory import DirectoryBackend
from cw_snapshot.storage.backends.urls import open_backend
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import StoreDeniedError, StoreFullError, StoreUnreachableError
from cw_snapshot.storage.read.reader import TreeReader
from cw_snapshot.storage.write.claimed_chunks import ClaimedChunks
from tests.support.coordinator.parallel_writer import GIB, MIB, store_files

PACK = layout.pack_name("a" * 64)


@pytest.fixture
def repository(tmp_path: Path) -> Repository:
    return Repository.init(open_backend(tmp_path / "repository", create=True))


@pytest.fixture
def repeats(monkeypatch: pytest.MonkeyPatch) -> UploadRepeats:
    monkeypatch.setattr(deadlines, "UPLOAD_REPEAT_WAIT", timedelta())
    repeats = UploadRepeats()
    repeats.job_runs = True
    return repeats


def fail(monkeypatch, method: str, times: int, kind=StoreUnreachableError) -> Counter[str]:
    """Let a method fail at first for each object. Return the count of each object's requests."""
    requests = Counter[str]()
    real = getattr(DirectoryBackend, method)

    def request(backend, name, *rest):
        requests[name] += 1
        if requests[name] <= times:
            raise kind(store="the store", what="as ordered")
        return real(backend, name, *rest)

    monkeypatch.setattr(DirectoryBackend, method, request)
    return requests


def test_a_tree_still_stores_the_chunks_that_its_group_relies_on(
    repository, repeats, tmp_path, monkeypatch
) -> None:
    files = {"weights": os.urandom(MIB)}
    group = ClaimedChunks()
    repeating = Repository.open(RepeatingBackend(repository.backend, repeats.allows))
    first, second = (ParallelWriter(repeating, group, Settings(), memory=GIB, progress=id) for _ in range(2))
    with monkeypatch.context() as patch:
        for method in ("put", "head", "list"):
            fail(patch, method, 2)
        store_files(first, tmp_path, files)
        assert first.packs_exist() and first.packs_unmarked()
    relying = store_files(second, tmp_path, files)
    assert second.stats.new_bytes == 0
    assert TreeReader(repository, relying).read_files(list(files)) == files


def test_an_upload_from_the_cache_is_repeated(repository, repeats, tmp_path, monkeypatch) -> None:
    entry = NodeCache(tmp_path / "cache", GIB).entry("job", "1")
    fail(monkeypatch, "put", 2)
    with closing(WriteBehindBackend(repository.backend.location, entry, 2, repeats=repeats)) as behind:
        behind.put(PACK, b"pages")
        behind.drain(lambda *_: None)
    assert repository.backend.get_range(PACK) == b"pages"


def test_a_store_that_stays_away_ends_the_upload(repository, repeats, monkeypatch) -> None:
    requests = fail(monkeypatch, "put", 100)
    with pytest.raises(StoreUnreachableError, match="has begun this request 3 times"):
        RepeatingBackend(repository.backend, repeats.allows).put(PACK, b"")
    assert requests[PACK] == 3


@pytest.mark.parametrize("reason", ["full", "denied", "paused", "abandoned", "cancelled"])
def test_what_is_not_repeated(repository, repeats, monkeypatch, reason: str) -> None:
    kind = {"full": StoreFullError, "denied": StoreDeniedError}.get(reason, StoreUnreachableError)
    fail(monkeypatch, "put", 1, kind)
    repeats.job_runs = reason != "paused"
    repeats.abandoned = reason == "abandoned"
    backend = RepeatingBackend(repository.backend, repeats.allows)
    with pytest.raises(kind):
        backend.with_cancellation(lambda: reason == "cancelled").put(PACK, b"")
