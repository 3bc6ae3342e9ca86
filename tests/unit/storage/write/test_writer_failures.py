"""Storing trees: after an error nothing is left that counts, and everybody hears of it."""

from __future__ import annotations

import threading

import pytest

from cw_snapshot.errors import ExitCode, InternalError
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import MemoryBudgetError, StoppedError, StoreFullError
from cw_snapshot.storage.format.index import ChunkIndex
from cw_snapshot.storage.pages import PAGE_SIZE
from cw_snapshot.storage.write.broker import LocalBroker
from cw_snapshot.storage.write.writer import TreeWriter
from tests.support.storage.doubles import (
    MEMORY,
    SMALL_CHUNKS,
    EndlessSource,
    FaultyBackend,
    MemoryBackend,
    Pieces,
    PieceSource,
    over,
    pages_of,
    pour,
    random_pages,
    store,
    text_pages,
    writer,
)


class SourceDied(Exception):  # noqa: N818
    pass


class DyingSource(PieceSource):
    def __init__(self, pieces: Pieces, after: int) -> None:
        super().__init__(pieces)
        self._after = after

    def read_into(self, start: int, buffer: memoryview) -> None:
        if self.read_bytes >= self._after:
            raise SourceDied("while reading")
        super().read_into(start, buffer)


class UntrustedSource(PieceSource):
    def finish(self) -> None:
        raise SourceDied("at the end")


@pytest.mark.parametrize("kind", ["first read", "later read", "finish", "runs"])
def test_a_source_that_fails(repository: Repository, backend: MemoryBackend, kind: str) -> None:
    stream: Pieces = [(0, random_pages(300))]
    source: PieceSource
    match kind:
        case "first read":
            source = DyingSource(stream, 0)
        case "later read":
            source = DyingSource(stream, 100 * PAGE_SIZE)
        case "finish":
            source = UntrustedSource(stream)
        case _:
            source = PieceSource([(1, b"not whole pages")])
    tree = writer(repository)
    tree.add_stream("good", PieceSource([(0, random_pages(50, 9))]), "meta")
    expected = InternalError if kind == "runs" else SourceDied
    with pytest.raises(expected) as error:
        tree.add_stream("bad", source, "rank")
    for call in (
        lambda: tree.add_stream("next", PieceSource(stream), "rank"),
        lambda: tree.finish({}),
    ):
        with pytest.raises(StoppedError) as stopped:
            call()
        assert stopped.value.__cause__ is error.value
    tree.close()
    assert backend.names("manifests/") == []
    index = repository.load_index()
    assert set(index.packs) == index.interim_packs
    assert repository.list_snapshots() == []


def test_another_thread_hears_of_a_failure_with_its_cause(repository: Repository) -> None:
    """One call raises the error itself, every other one that it was stopped by it."""
    raised: list[BaseException] = []
    with writer(repository) as tree:

        def add(name: str, source: PieceSource) -> None:
            try:
                tree.add_stream(name, source, name)
            except BaseException as error:
                raised.append(error)

        sources = {"dying": DyingSource([(0, random_pages(300))], 200 * PAGE_SIZE)}
        sources |= {f"long-{n}": EndlessSource(1_000_000, n) for n in range(2)}
        threads = [threading.Thread(target=add, args=item) for item in sources.items()]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(20)
            assert not thread.is_alive(), "a failure stops everything promptly"
    assert sorted(type(error).__name__ for error in raised) == ["SourceDied", "StoppedError", "StoppedError"]
    (cause,) = (error for error in raised if isinstance(error, SourceDied))
    assert all(error.__cause__ is cause for error in raised if error is not cause)


STREAMS = {"one": [(0, random_pages(200, 1))], "two": [(0, text_pages(200, 2))]}


def _count_puts() -> int:
    puts: list[str] = []
    backend = MemoryBackend()
    repository = Repository.init(backend, chunker=SMALL_CHUNKS)
    counting = FaultyBackend(backend, before=lambda verb, name: puts.append(name) if "put" in verb else None)
    store(over(repository, counting), STREAMS)
    assert any(name.startswith("packs/") for name in puts)
    assert puts[-3].startswith("index/") and puts[-2].startswith("locations/")
    assert puts[-1].startswith("manifests/")
    return len(puts)


PUTS = _count_puts()


@pytest.mark.parametrize("after", [False, True])
@pytest.mark.parametrize("which", range(PUTS))
def test_a_store_that_fails_at_any_put(
    repository: Repository, backend: MemoryBackend, which: int, after: bool
) -> None:
    """Whether the put was done or not when it failed: the error comes out, no manifest is given."""
    lock, count = threading.Lock(), [0]

    def fail(verb: str, name: str) -> None:
        if verb != "put":
            return
        with lock:
            count[0] += 1
            if count[0] == which + 1:
                raise StoreFullError(store="memory", what="no space left on device")

    faulty = FaultyBackend(backend, after=fail) if after else FaultyBackend(backend, before=fail)
    before = set(threading.enumerate())
    with pytest.raises(StoreFullError) as error:
        store(over(repository, faulty), STREAMS, broker=LocalBroker(ChunkIndex([])))
    assert error.value.exit_code == ExitCode.UNREACHABLE
    assert set(threading.enumerate()) <= before, "all threads have ended when the error comes out"
    assert repository.list_snapshots() == []
    again = store(repository, STREAMS)
    for name, sink in pour(repository, again).items():
        assert sink.pages == pages_of(STREAMS[name])


def test_a_store_that_fails_while_a_source_is_read(repository: Repository) -> None:
    """The reading thread is the one that is waiting: it raises the store's error, not its own."""

    def fail(verb: str, name: str) -> None:
        raise StoreFullError(store="memory", what="no space left on device")

    with (
        writer(
            over(repository, FaultyBackend(repository.backend, before=fail)),
            broker=LocalBroker(ChunkIndex([])),
        ) as tree,
        pytest.raises(StoreFullError),
    ):
        tree.add_stream("mem", EndlessSource(1_000_000), "rank")


@pytest.mark.parametrize("stage", ["progress", "init", "broker"])
def test_a_callback_that_fails(repository: Repository, stage: str) -> None:
    def fail(*_: object) -> None:
        raise SourceDied(stage)

    class Broker:
        claim = fail

    options = {"progress": {"progress": fail}, "init": {"worker_init": fail}, "broker": {"broker": Broker()}}
    with pytest.raises(SourceDied, match=stage):
        store(repository, STREAMS, **options[stage])


def test_workers_are_initialised(repository: Repository) -> None:
    names: list[str] = []
    store(repository, STREAMS, threads=3, worker_init=lambda: names.append(threading.current_thread().name))
    assert sorted(names)[:4] == ["cw-store-0", "cw-store-1", "cw-store-2", "cw-upload"]


def test_giving_up_leaves_nothing_behind(repository: Repository, backend: MemoryBackend) -> None:
    before = set(threading.enumerate())
    with writer(repository) as tree:
        tree.add_stream("mem", PieceSource([(0, random_pages(100))]), "rank")
    assert set(threading.enumerate()) <= before
    assert backend.names("manifests/") == []
    with pytest.raises(StoppedError):
        tree.finish({})


def test_wrong_use(repository: Repository) -> None:
    for name in ("", "../x", "a\n"):
        with writer(repository) as tree, pytest.raises(InternalError):
            tree.add_stream(name, PieceSource([]), "rank")
    with writer(repository) as tree:
        tree.add_stream("a", PieceSource([]), "rank")
        with pytest.raises(InternalError, match="twice"):
            tree.add_stream("a", PieceSource([]), "rank")
    tree = writer(repository)
    tree.finish({})
    with pytest.raises(InternalError):
        tree.add_stream("a", PieceSource([]), "rank")
    with pytest.raises((InternalError, StoppedError)):
        tree.finish({})
    with pytest.raises(ValueError, match="JSON"):
        writer(repository).finish({"x": object()})
    with pytest.raises(MemoryBudgetError):
        TreeWriter(repository, LocalBroker(ChunkIndex([])), threads=1, memory=MEMORY // 100)
