"""A head start saves the pour work and never changes its result."""

from __future__ import annotations

import threading
from dataclasses import replace

import pytest

from cw_snapshot.storage.backends.backend import WHOLE_PACK
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import ChunkDamagedError, StoreError
from cw_snapshot.storage.pages import PAGE_SIZE
from cw_snapshot.storage.read.read_plan import ReadLimits
from cw_snapshot.storage.read.reader import TreeReader
from tests.support.storage.doubles import (
    FaultyBackend,
    MemoryBackend,
    PageRecorder,
    over,
    pages_of,
    random_pages,
    store,
)

PAGES = 300
BYTES = PAGES * PAGE_SIZE
STREAMS = {"one": [(0, random_pages(PAGES, 1))], "two": [(0, random_pages(PAGES, 2))]}


@pytest.mark.parametrize(
    ("early", "memory", "is_complete"),
    [("one", BYTES, True), ("one", BYTES - 1, False), ("one", 0, False), ("two", BYTES, False)],
)
def test_the_pour_reads_only_what_is_left(
    backend: MemoryBackend,
    repository: Repository,
    *,
    early: str,
    memory: int,
    is_complete: bool,
) -> None:
    calls: list[tuple[str, str]] = []
    counting = FaultyBackend(backend, before=lambda *call: calls.append(call))
    tree = TreeReader(over(repository, counting), store(repository, STREAMS))
    prefetcher = tree.prefetch([early], threads=2, memory=memory)
    sink = PageRecorder()
    prefetcher.wait()
    calls.clear()
    tree.restore_pages({"one": sink}, threads=2, prefetcher=prefetcher)
    assert sink.pages == pages_of(STREAMS["one"])
    assert (not calls) == is_complete


@pytest.mark.parametrize("fails", [False, True])
def test_the_pour_begins_while_a_read_is_under_way(
    backend: MemoryBackend, repository: Repository, *, fails: bool
) -> None:
    """That read is repeated only if it fails."""
    reading, pouring, reads = threading.Event(), threading.Event(), []

    def hold(_verb: str, name: str) -> None:
        if name.startswith("packs/"):
            reads.append(name)
            if not reading.is_set():
                reading.set()
                if not pouring.wait(5) or fails:
                    raise StoreError(store="memory", what="no answer")

    ref = store(repository, STREAMS)
    index = repository.load_index()
    tree = TreeReader(over(repository, FaultyBackend(backend, before=hold)), ref, index=index)
    prefetcher, sink = tree.prefetch(["one"], threads=1, memory=BYTES), PageRecorder()
    assert reading.wait(5)
    tree.restore_pages({"one": sink}, threads=1, prefetcher=prefetcher, worker_init=pouring.set)
    assert sink.pages == pages_of(STREAMS["one"])
    assert reads.count(reads[0]) == 1 + fails


def test_the_pour_reports_damage(repository: Repository) -> None:
    wrong = Repository(repository.backend, replace(repository.config, key=b"w" * 32))
    tree = TreeReader(wrong, store(repository, STREAMS))
    prefetcher = tree.prefetch(["one"], threads=1, memory=BYTES)
    prefetcher.wait()
    sink = PageRecorder()
    with pytest.raises(ChunkDamagedError):
        tree.restore_pages({"one": sink}, threads=1, prefetcher=prefetcher)
    assert not sink.pages


@pytest.mark.parametrize("memory", [1 << 20, 16 << 20, 1 << 30])
def test_reads_are_long_only_if_they_fit_the_memory(
    repository: Repository, monkeypatch: pytest.MonkeyPatch, memory: int
) -> None:
    sizes, of = [], ReadLimits.of
    monkeypatch.setattr(MemoryBackend, "read_size", WHOLE_PACK)
    monkeypatch.setattr(ReadLimits, "of", lambda table, size: sizes.append(size) or of(table, size))
    tree = TreeReader(repository, store(repository, STREAMS))
    prefetcher = tree.prefetch(["one"], threads=8, memory=memory)
    prefetcher.wait()
    tree.restore_pages({"one": PageRecorder()}, threads=8, prefetcher=prefetcher, memory=memory)
    assert set(sizes) == {WHOLE_PACK if memory == 1 << 30 else ReadLimits.longest}
