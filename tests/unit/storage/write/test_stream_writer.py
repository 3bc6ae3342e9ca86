"""Sources that the worker threads read, several at once."""

from __future__ import annotations

import threading

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import StoppedError
from cw_snapshot.storage.format import chunker
from cw_snapshot.storage.read.reader import TreeReader
from tests.support.storage.doubles import (
    SMALL_CHUNKS,
    SMALL_SIZES,
    MemoryBackend,
    Pieces,
    PieceSource,
    pages_of,
    pour,
    random_pages,
    store,
    writer,
)
from tests.support.storage.strategies import pieces

UNIT = SMALL_SIZES.read_unit


class AnyOrder(PieceSource):
    reads_in_any_order = True


@given(pieces(), st.floats(0, 1))
def test_the_chunks_are_the_same_whoever_reads(stream: Pieces, begin: float) -> None:
    repository = Repository.init(MemoryBackend(), chunker=SMALL_CHUNKS)
    with writer(repository, threads=4) as tree:
        tree.add_stream("workers", AnyOrder(stream), "lane", begin=begin)
        tree.add_stream("caller", PieceSource(stream), "lane", begin=begin)
        ref = tree.finish({})
    streams = TreeReader(repository, ref).streams
    assert streams["workers"].extents.tolist() == streams["caller"].extents.tolist()
    assert pour(repository, ref)["workers"].pages == pages_of(stream)


@pytest.mark.parametrize("large_average", [None, 16 * 4096])
def test_a_large_stream_gets_larger_chunks_if_the_config_says_so(
    large_average: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(chunker, "LARGE_STREAM", 200 * 4096)
    params = chunker.ChunkerParams(4096, 64 * 4096, 1, large_average)
    repository = Repository.init(MemoryBackend(), chunker=params)
    streams = {"small": [(0, random_pages(199))], "large": [(0, random_pages(200))]}
    stored = TreeReader(repository, store(repository, streams)).streams
    assert len(stored["small"].extents) == 199
    assert len(stored["large"].extents) < 30 if large_average else len(stored["large"].extents) == 200


def test_one_source_is_read_by_all_threads_and_finished_after_that(repository: Repository) -> None:
    together, read = threading.Barrier(3), []

    class Source(AnyOrder):
        def read_into(self, start: int, buffer: memoryview) -> None:
            together.wait(60)
            super().read_into(start, buffer)
            read.append(start)

        def finish(self) -> None:
            assert len(read) == 6

    stream = [(0, random_pages(6 * UNIT // 4096))]
    with writer(repository, threads=3) as tree:
        tree.add_stream("mem", Source(stream), "lane")
        ref = tree.finish({})
    assert pour(repository, ref)["mem"].pages == pages_of(stream)


def test_a_failed_read_is_raised_by_its_own_stream_once_no_thread_reads(repository: Repository) -> None:
    """The caller closes the source then."""
    together, returned, late = threading.Barrier(2), threading.Event(), []

    class Source(AnyOrder):
        def read_into(self, start: int, buffer: memoryview) -> None:
            together.wait(60)
            if start == 0:
                raise OSError("unreadable")
            with tree._monitor.changed:
                tree._monitor.changed.wait_for(tree._monitor.failed, 60)
            with pytest.raises(StoppedError):
                tree.add_stream("other", PieceSource([]), "lane")
            late.append(returned.wait(0.2))  # the longer, the surer an error would be seen

    with writer(repository, threads=2) as tree:
        with pytest.raises(OSError, match="unreadable"):
            tree.add_stream("mem", Source([(0, random_pages(6 * UNIT // 4096))]), "lane")
        returned.set()
    assert late == [False]
