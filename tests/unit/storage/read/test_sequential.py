"""Reading a tree in the order of its addresses: the same pages, each chunk once, in bounded memory."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import ChunkDamagedError
from cw_snapshot.storage.pages import PAGE_SIZE
from cw_snapshot.storage.read.reader import TreeReader
from cw_snapshot.storage.read.sequential import ReadAheadLimits, SequentialReader, plan_steps
from tests.support.storage.doubles import (
    SMALL_CHUNKS,
    MemoryBackend,
    Pieces,
    pages_of,
    random_pages,
    store,
    text_pages,
)
from tests.support.storage.stored_frames import record_decoded_ids
from tests.support.storage.strategies import pieces

SMALL = ReadAheadLimits(step=20 * PAGE_SIZE, kept=40 * PAGE_SIZE)


def read_all(
    repository: Repository, reader: TreeReader, unit: int, limits: ReadAheadLimits = SMALL
) -> list[Pieces]:
    """All pages of all streams, read in units of so many pages."""
    found = []
    with SequentialReader(repository, reader, threads=2, limits=limits) as ahead:
        for _, source in ahead.sources():
            runs: Pieces = []
            for start, nbytes in source.runs():
                data = bytearray(nbytes)
                for at in range(0, nbytes, unit * PAGE_SIZE):
                    source.read_into(start + at, memoryview(data)[at : at + unit * PAGE_SIZE])
                runs.append((start, bytes(data)))
            source.finish()
            found.append(runs)
    return found


@given(st.lists(pieces(), max_size=4), st.integers(1, 50), st.integers(1, 60), st.integers(0, 60))
def test_the_same_pages_in_order(streams: list[Pieces], unit: int, step: int, kept: int) -> None:
    repository = Repository.init(MemoryBackend(), chunker=SMALL_CHUNKS)
    tree = TreeReader(repository, store(repository, {f"s/{n}": stream for n, stream in enumerate(streams)}))
    limits = ReadAheadLimits(step=step * PAGE_SIZE, kept=kept * PAGE_SIZE)
    found = read_all(repository, tree, unit, limits)
    assert [pages_of(stream) for stream in found] == [pages_of(stream) for stream in streams]


@given(st.lists(st.integers(0, 30), max_size=200), st.integers(1, 40), st.integers(0, 60))
def test_steps(order: list[int], step: int, kept: int) -> None:
    """Whoever follows the steps has every chunk when it is used, and never more than allowed."""
    sizes = np.arange(1, 32)
    held: set[int] = set()
    at = 0
    for found in plan_steps(np.array(order, dtype=np.int64), sizes, ReadAheadLimits(step, kept)):
        assert not held & set(found.fetch), "nothing is read that is held"
        held |= set(found.fetch)
        assert sum(sizes[number] for number in found.fetch) < step + sizes[-1]
        assert found.stop > at and set(order[at : found.stop]) <= held
        at = found.stop
        held -= set(found.drop)
        assert set(found.stay) <= held <= set(order[at:]), "nothing is held in vain"
        assert sum(sizes[number] for number in held) <= kept
    assert at == len(order) and not held


def test_each_chunk_is_decompressed_once(repository: Repository, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also one that several ranks have, while there is room for it."""
    stream = text_pages(150, 3)
    ref = store(repository, {f"rank-{n}": [(n << 40, stream)] for n in range(3)})
    decoded = record_decoded_ids(monkeypatch)
    tree = TreeReader(repository, ref)
    limits = ReadAheadLimits(step=20 * PAGE_SIZE, kept=150 * PAGE_SIZE)
    assert read_all(repository, tree, 32, limits) == [[(n << 40, stream)] for n in range(3)]
    assert len(decoded) == len(set(decoded)) > 10


def test_a_damaged_chunk_is_never_given_away(repository: Repository, backend: MemoryBackend) -> None:
    ref = store(repository, {"mem": [(0, random_pages(100))]})
    backend.flip(backend.names("packs/")[-1], 5000)
    with pytest.raises(ChunkDamagedError):
        read_all(repository, TreeReader(repository, ref), 8)
