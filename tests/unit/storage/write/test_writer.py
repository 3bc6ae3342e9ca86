"""Storing trees: what comes out is what went in, once, in bounded memory."""

from __future__ import annotations

import threading
import time
import tracemalloc
from collections.abc import Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cw_snapshot.errors import ExitCode
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import MemoryBudgetError
from cw_snapshot.storage.format.chunker import ChunkerParams
from cw_snapshot.storage.format.index import ChunkIndex
from cw_snapshot.storage.interfaces import Claim
from cw_snapshot.storage.pages import PAGE_SIZE
from cw_snapshot.storage.read.bytes_streams import BytesSource
from cw_snapshot.storage.read.reader import TreeReader
from cw_snapshot.storage.write.broker import LocalBroker
from cw_snapshot.storage.write.buffers import WriterSizes, divide_memory
from cw_snapshot.storage.write.stats import WriteStats
from tests.support.storage.doubles import (
    MIB,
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
from tests.support.storage.strategies import pieces

# --- round trips ------------------------------------------------------------------------------


@given(st.lists(pieces(), max_size=3), st.integers(1, 3), st.integers(1, 40))
def test_round_trip(streams: list[Pieces], threads: int, unit: int) -> None:
    repository = Repository.init(MemoryBackend(), chunker=SMALL_CHUNKS)
    named = {f"pages/{number}": stream for number, stream in enumerate(streams)}
    sizes = WriterSizes(read_unit=unit * PAGE_SIZE, pack_target=32 * PAGE_SIZE, pack_entries=16)
    ref = store(repository, named, threads=threads, sizes=sizes)
    found = pour(repository, ref, threads)
    assert list(found) == list(named)
    for name, stream in named.items():
        assert found[name].pages == pages_of(stream)
        assert found[name].zeros == {at for at, page in pages_of(stream).items() if not any(page)}


def test_many_streams_from_many_threads(repository: Repository) -> None:
    streams = {f"pages/{n}": [(n * MIB, random_pages(150, n) + text_pages(30, n))] for n in range(12)}
    errors: list[BaseException] = []
    with writer(repository, threads=3) as tree:

        def add(mine: list[str]) -> None:
            try:
                for name in mine:
                    tree.add_stream(name, PieceSource(streams[name]), lane=f"rank-{name[-1]}")
            except BaseException as error:
                errors.append(error)

        names = list(streams)
        threads = [threading.Thread(target=add, args=(names[n::4],)) for n in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert not errors
        ref = tree.finish({"a": 1})
    found = pour(repository, ref, threads=3)
    assert {name: sink.pages for name, sink in found.items()} == {
        name: pages_of(stream) for name, stream in streams.items()
    }


def test_metadata_and_sizes(repository: Repository) -> None:
    with writer(repository) as tree:
        tree.add_stream("core.img", BytesSource(b"x" * 5000), "meta", size=5000)
        tree.add_stream("empty", BytesSource(b""), "meta", size=0)
        tree.add_stream("sparse", BytesSource(bytes(9000) + b"end"), "meta", size=9003)
        ref = tree.finish({"pid": 7, "list": [1, None, "ä"]})
    reader = TreeReader(repository, ref)
    assert reader.metadata == {"pid": 7, "list": [1, None, "ä"]}
    assert {name: stream.size for name, stream in reader.streams.items()} == {
        "core.img": 5000,
        "empty": 0,
        "sparse": 9003,
    }
    assert reader.read_file("core.img") == b"x" * 5000
    assert reader.read_files(["empty", "sparse"]) == {"empty": b"", "sparse": bytes(9000) + b"end"}


def test_nothing_at_all(repository: Repository, backend: MemoryBackend) -> None:
    ref = store(repository, {})
    assert ref.index is None
    assert backend.names("packs/") == []
    assert pour(repository, ref) == {}


# --- what is found again ----------------------------------------------------------------------


def test_a_replica_at_other_addresses_is_found(repository: Repository) -> None:
    """Two ranks of a data-parallel job: the same tensors, shifted by whole pages, between other things."""
    tensors = [random_pages(300, seed) for seed in range(4)]

    def rank(number: int) -> Pieces:
        at, stream = (0x7F00 + number) << 32, []
        for place, tensor in enumerate(tensors if number == 0 else reversed(tensors)):
            own = random_pages(3 + number + place, 1000 + 10 * number + place)
            stream.append((at, own + tensor))
            at += len(own) + len(tensor) + (1 + number) * 5 * PAGE_SIZE
        return stream

    with writer(repository) as tree:
        tree.add_stream("rank-0", PieceSource(rank(0)), "rank-0")
        while tree.stats.seen_bytes < sum(len(data) for _, data in rank(0)):
            time.sleep(0.005)
        first = tree.stats
        tree.add_stream("rank-1", PieceSource(rank(1)), "rank-1")
        ref = tree.finish({})
        second = tree.stats
    shared = sum(map(len, tensors))
    assert first.peer_bytes == 0
    assert second.peer_bytes >= 0.95 * shared
    found = pour(repository, ref)
    assert found["rank-1"].pages == pages_of(rank(1))


def test_a_second_take_stores_only_what_changed(repository: Repository, backend: MemoryBackend) -> None:
    before: Pieces = [(0, random_pages(400, 1)), (MIB << 4, text_pages(100, 2))]
    after: Pieces = [(0, random_pages(400, 1)), (MIB << 4, text_pages(90, 2) + text_pages(10, 3))]
    store(repository, {"mem": before})
    packs = set(backend.names("packs/"))
    with writer(repository) as tree:
        tree.add_stream("mem", PieceSource(after), "rank")
        ref = tree.finish({})
        stats = tree.stats
    assert stats.known_bytes + stats.new_bytes == 500 * PAGE_SIZE
    assert stats.new_bytes <= (10 + 2 * 16) * PAGE_SIZE
    assert len(set(backend.names("packs/")) - packs) == 1
    assert pour(repository, ref)["mem"].pages == pages_of(after)


def test_nothing_new_needs_no_pack_and_no_index(repository: Repository, backend: MemoryBackend) -> None:
    first = store(repository, {"mem": [(0, random_pages(50))]})
    before = set(backend.objects)
    second = store(repository, {"mem": [(0, random_pages(50))]})
    assert second.index is None
    assert first.digest != second.digest, "a prune may be about to delete the first"
    assert set(backend.objects) - before == {f"manifests/{second.digest}"}


def test_stats(repository: Repository) -> None:
    seen: list[WriteStats] = []
    same = random_pages(8, 1)
    with writer(repository, progress=seen.append) as tree:
        tree.add_stream(
            "mem", PieceSource([(0, same + bytes(4 * PAGE_SIZE) + same + text_pages(40))]), "rank"
        )
        tree.finish({})
        stats = tree.stats
    assert stats.seen_bytes == 60 * PAGE_SIZE
    assert stats.zero_bytes == 4 * PAGE_SIZE
    assert stats.known_bytes == 0
    assert stats.new_bytes + stats.peer_bytes == 56 * PAGE_SIZE
    assert stats.peer_bytes > 0
    assert 8 * PAGE_SIZE < stats.stored_bytes < 20 * PAGE_SIZE
    assert stats.new_chunks < stats.chunks
    assert seen[-1] == stats
    assert [s.seen_bytes for s in seen] == sorted(s.seen_bytes for s in seen)


def test_what_a_peer_stores_is_not_stored_here(repository: Repository, backend: MemoryBackend) -> None:
    class PeerHasAll:
        def claim(self, ids: Sequence[bytes]) -> Sequence[Claim]:
            return [Claim.PEER] * len(ids)

    stream: Pieces = [(0, random_pages(100))]
    ref = store(repository, {"mem": stream}, broker=PeerHasAll())
    assert backend.names("packs/") == []
    other = store(repository, {"mem": stream}, broker=LocalBroker(ChunkIndex([])))
    assert ref.locations is None and other.locations is not None
    assert pour(repository, ref)["mem"].pages == pages_of(stream)


def test_a_broker_that_answers_nonsense(repository: Repository, backend: MemoryBackend) -> None:
    class TooFew:
        def claim(self, ids: Sequence[bytes]) -> Sequence[Claim]:
            return [Claim.KNOWN] * (len(ids) - 1)

    with pytest.raises(ValueError, match="answers came for"):
        store(repository, {"mem": [(0, random_pages(100))]}, broker=TooFew())
    assert backend.names("manifests/") == []


# --- memory -----------------------------------------------------------------------------------


def test_the_budget_is_shared() -> None:
    counts = divide_memory(512 << 20, WriterSizes(), ChunkerParams(), threads=64)
    assert (counts.batches, counts.packs) == (14, 7)
    counts = divide_memory(512 << 20, WriterSizes(), ChunkerParams(), threads=2)
    assert (counts.batches, counts.packs) == (4, 12)
    with pytest.raises(MemoryBudgetError) as error:
        divide_memory(64 << 20, WriterSizes(), ChunkerParams(), 1)
    assert error.value.exit_code == ExitCode.USAGE
    assert "64 MiB" in error.value.message
    needed = error.value.fields["needed"]
    assert divide_memory(needed << 20, WriterSizes(), ChunkerParams(), 1).batches >= 2
    assert divide_memory(44 << 20, WriterSizes(pack_target=1 << 20), ChunkerParams(), 1).batches == 2
    with pytest.raises(MemoryBudgetError):
        divide_memory((needed - 1) << 20, WriterSizes(), ChunkerParams(), 1)


def test_a_slow_store_stops_the_reading(repository: Repository) -> None:
    """When nothing can be stored, no more is read than the budget holds; and it goes on afterwards."""
    budget = 4 * MIB
    sizes = WriterSizes(read_unit=64 << 10, pack_target=512 << 10)
    release = threading.Event()

    def hold(verb: str, name: str) -> None:
        if verb == "put":
            assert release.wait(30)

    slow = over(repository, FaultyBackend(repository.backend, before=hold))
    source = EndlessSource(6000)
    tracemalloc.start()
    try:
        with writer(slow, memory=budget, sizes=sizes) as tree:
            thread = threading.Thread(target=tree.add_stream, args=("mem", source, "rank"))
            thread.start()
            last = 0
            while source.read_bytes != last or not last:  # until nothing moves
                last = source.read_bytes
                time.sleep(0.2)
            assert 0 < source.read_bytes <= budget
            assert thread.is_alive()
            release.set()
            thread.join()
            ref = tree.finish({})
            peak = tracemalloc.get_traced_memory()[1]
    finally:
        release.set()
        tracemalloc.stop()
    assert source.read_bytes == 6000 * PAGE_SIZE
    # The doubles' own copies: the objects in memory, and one unit while it is made.
    stored = sum(len(data) for data in repository.backend.objects.values())
    assert peak - stored <= budget + 2 * MIB
    assert sum(len(s.pages) for s in pour(repository, ref).values()) == 6000
