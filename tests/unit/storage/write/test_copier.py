"""Copying between repositories: the same snapshot, stored once, whole or not at all."""

from __future__ import annotations

import threading
from dataclasses import replace

import pytest

from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import ChunkDamagedError, SameRepositoryError
from cw_snapshot.storage.format.chunker import ChunkerParams
from cw_snapshot.storage.format.commit import Commit, NodeManifest
from cw_snapshot.storage.interfaces import ChunkBroker
from cw_snapshot.storage.maintenance.verify import verify_snapshot
from cw_snapshot.storage.pages import PAGE_SIZE
from cw_snapshot.storage.write.copier import SnapshotCopier
from cw_snapshot.storage.write.writer import TreeWriter
from tests.support.storage.doubles import (
    DAY,
    MEMORY,
    SMALL_SIZES,
    Clock,
    FaultyBackend,
    MemoryBackend,
    over,
    pages_of,
    pour,
    random_pages,
    run_prune,
    store,
    take,
    text_pages,
)

OTHER_CHUNKS = ChunkerParams(average=8 * PAGE_SIZE, maximum=32 * PAGE_SIZE, seed=99)
MEM = [
    (1 << 20, random_pages(60, 1) + bytes(30 * PAGE_SIZE) + text_pages(90, 2)),
    (1 << 30, text_pages(9, 3)),
]


@pytest.fixture
def other() -> MemoryBackend:
    """The store of another repository, which cuts in another way."""
    backend = MemoryBackend()
    Repository.init(backend, chunker=OTHER_CHUNKS)
    return backend


def copier(source: Repository, target: Repository) -> SnapshotCopier:
    def open_writer(broker: ChunkBroker) -> TreeWriter:
        return TreeWriter(target, broker, threads=2, memory=MEMORY, sizes=SMALL_SIZES)

    return SnapshotCopier(source, target, open_writer, threads=2)


def take_two_nodes(repository: Repository) -> Commit:
    """Two nodes whose ranks have most in common, and a label."""
    rest = random_pages(30, 8)
    refs = [store(repository, {"mem": MEM, "own": [(0, rest[: 4096 * n])]}) for n in (10, 30)]
    return repository.commit(
        job="llama",
        incarnation=3,
        nodes=[NodeManifest(f"n{n}", ref.digest, ref.size) for n, ref in enumerate(refs)],
        indexes=[ref.index for ref in refs if ref.index],
        name="best",
        summary={"processes": 7},
    )


def test_a_copy_is_the_same_snapshot(repository: Repository, other: MemoryBackend) -> None:
    commit = take_two_nodes(repository)
    target = Repository.open(other)
    copying = copier(repository, target)
    assert not copying.has(commit)
    stats = copying.copy(commit)
    assert copying.has(commit)
    made = target.read_commit(target.find("best"))
    assert replace(made, nodes=commit.nodes, indexes=commit.indexes) == commit
    assert [node.node for node in made.nodes] == ["n0", "n1"]
    assert verify_snapshot(target, made.ref, threads=1).ok
    for before, after in zip(commit.nodes, made.nodes, strict=True):
        old, new = pour(repository, before.ref), pour(target, after.ref)
        assert {name: sink.pages for name, sink in new.items()} == {n: s.pages for n, s in old.items()}
        assert new["mem"].pages == pages_of(MEM)
        assert new["mem"].zeros == old["mem"].zeros
    assert stats.new_bytes < 1.2 * (60 + 99 + 30) * PAGE_SIZE, "what nodes have in common is stored once"


def test_what_snapshots_have_in_common_is_stored_once(repository: Repository, other: MemoryBackend) -> None:
    stream = random_pages(200, 1)
    first = take(repository, {"mem": [(0, stream)]})
    second = take(repository, {"mem": [(0, stream + random_pages(10, 2))]})
    copying = copier(repository, Repository.open(other))
    assert copying.copy(first).new_bytes == len(stream)
    again = copying.copy(second)
    assert again.known_bytes > 0.8 * len(stream)
    assert again.known_bytes + again.new_bytes == len(stream) + 10 * PAGE_SIZE


def test_a_copy_that_lasts_for_days(repository: Repository, other: MemoryBackend, clock: Clock) -> None:
    """Prunes of the source move what the later snapshots need."""
    big = take(repository, {"mem": [(0, random_pages(200, 1))]})
    part = take(repository, {"mem": [(0, random_pages(200, 1)[: 100 * PAGE_SIZE])]})
    copying = copier(repository, Repository.open(other))
    copying.copy(big)
    repository.delete_snapshot(big.ref)
    for _ in range(2):
        clock.sleep(2 * DAY)
        run_prune(repository, most_unused=0.0)
    assert copying.copy(part).seen_bytes == 100 * PAGE_SIZE


def test_a_damaged_snapshot_is_not_copied(
    repository: Repository, backend: MemoryBackend, other: MemoryBackend
) -> None:
    commit = take(repository, {"mem": [(0, random_pages(100))]})
    backend.flip(backend.names("packs/")[-1], 5000)
    target = Repository.open(other)
    with pytest.raises(ChunkDamagedError):
        copier(repository, target).copy(commit)
    assert target.list_snapshots() == []


def test_a_repository_is_not_copied_into_itself(repository: Repository) -> None:
    with pytest.raises(SameRepositoryError):
        copier(repository, repository)


class Dead(BaseException):
    """The process is gone: nothing it would do afterwards happens."""


@pytest.mark.parametrize("last", range(16))
def test_dead_after_any_write(repository: Repository, other: MemoryBackend, last: int) -> None:
    """There is no half snapshot, and the next try makes it whole."""
    commit = take(repository, {"mem": [(0, random_pages(200, 1))]})
    target = Repository.open(other)
    lock, writes = threading.Lock(), [0]

    def die(verb: str, name: str) -> None:
        with lock:
            if "put" in verb or verb == "delete":
                writes[0] += 1
            if writes[0] > last:
                raise Dead

    try:
        copier(repository, over(target, FaultyBackend(other, before=die))).copy(commit)
        survived = True
    except Dead:
        survived = False
    assert survived == (last >= 15), (
        "three packs, interim index and hint and their deletions, index, locations, hint, manifest, "
        "three of the probe, commit"
    )
    assert target.list_snapshots() == ([commit.ref] if survived else [])
    if not survived:
        copier(repository, target).copy(commit)
    assert verify_snapshot(target, commit.ref, threads=1).ok
