"""Prune and verify follow the trees' locations, and leave every tree able to do without the index."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest

from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.catalog import trash
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import IndexDamagedError
from cw_snapshot.storage.format.commit import Commit, node_manifests
from cw_snapshot.storage.format.index import ChunkIndex
from cw_snapshot.storage.maintenance import usage
from cw_snapshot.storage.maintenance.rebuild_index import rebuild_index
from cw_snapshot.storage.maintenance.stats import measure_repository
from cw_snapshot.storage.maintenance.verify import verify_snapshot
from cw_snapshot.storage.maintenance.verify_repository import verify_repository
from cw_snapshot.storage.write.broker import LocalBroker
from cw_snapshot.storage.write.known_chunks import KnownChunks, TreeHistory, previous_commit, tree_of
from tests.support.storage.doubles import (
    DAY,
    HOUR,
    Clock,
    FaultyBackend,
    MemoryBackend,
    over,
    pages_of,
    pour,
    random_pages,
    run_prune,
    sound,
    store,
    take,
)

pytestmark = pytest.mark.usefixtures("clock")
SHARED = random_pages(100, 1)


def take_groups(
    repository: Repository, *groups: list[bytes], job: str = "job", after: Commit | None = None
) -> Commit:
    """Take trees with these contents as nodes do: each group has its own broker."""
    refs, numbers = [], []
    for group in groups:
        broker = LocalBroker(ChunkIndex(()))
        numbers.append(range(len(refs), len(refs) + len(group)))
        for tree, content in zip(numbers[-1], group, strict=True):
            history = TreeHistory(job, tree, tree_of(after or previous_commit(repository, job), tree))
            refs.append(
                store(repository, {"mem": [(0, content)]}, broker=KnownChunks(repository, history, broker))
            )
    nodes = node_manifests([f"n{tree}" for tree in range(len(refs))], refs, numbers)
    return repository.commit(job=job, incarnation=0, nodes=nodes)


def without_index(repository: Repository) -> Repository:
    def refuse(verb: str, name: str) -> None:
        assert not name.startswith(layout.INDEXES)

    return over(repository, FaultyBackend(repository.backend, before=refuse))


def prune_for_days(repository: Repository, clock: Clock, **options: object) -> None:
    for _ in range(4):
        clock.sleep(DAY)
        assert not run_prune(repository, **options).problems


def test_each_group_keeps_its_own_copy(repository: Repository, backend: MemoryBackend, clock: Clock) -> None:
    contents = [SHARED + random_pages(20, seed) for seed in range(2, 6)]
    made = take_groups(repository, contents[:2], contents[2:])
    needed = {name for name in backend.objects if not name.startswith(("hints/", "index/"))}
    repository.delete_snapshot(take_groups(repository, [SHARED], job="other").ref)
    prune_for_days(repository, clock)
    assert {name for name in backend.objects if not name.startswith("index/")} == needed
    for node, content in zip(made.nodes, contents, strict=True):
        assert pour(without_index(repository), node.ref)["mem"].pages == pages_of([(0, content)])
    found = verify_snapshot(without_index(repository), made.ref, threads=2)
    assert found.ok
    assert found.chunks_read == len(repository.load_index()), "what a group shares is read once"
    assert measure_repository(repository, threads=2).garbage_bytes == 0


def test_no_more_than_one_tree_is_searched_at_a_time(
    repository: Repository, monkeypatch: pytest.MonkeyPatch
) -> None:
    made = take_groups(repository, *([random_pages(100, seed)] for seed in range(6)))
    total, sizes, build = len(repository.load_index()), [], ChunkIndex.__init__

    def counted(index: ChunkIndex, *arguments: Any, **options: Any) -> None:
        build(index, *arguments, **options)
        sizes.append(len(index))

    monkeypatch.setattr(ChunkIndex, "__init__", counted)
    # Only small trees are read together. Make these large.
    monkeypatch.setattr("cw_snapshot.storage.backends.backend._BYTES_IN_FLIGHT", 2000)
    run_prune(repository)
    measure_repository(repository, threads=2)
    assert verify_snapshot(repository, made.ref, threads=2).ok
    assert verify_repository(repository, threads=2, share=0).chunks == total
    assert 0 < max(sizes) < total / 2


def test_a_sparse_pack_is_not_moved_but_goes_with_its_snapshots(
    repository: Repository, backend: MemoryBackend, clock: Clock
) -> None:
    little = SHARED[: 12 * 4096]
    big = take_groups(repository, [SHARED])
    small = take_groups(repository, [little], after=big)
    repository.delete_snapshot(big.ref)
    prune_for_days(repository, clock)
    (entry,) = trash.read_trash(backend, repository.cipher)
    (sparse,) = entry.retired
    assert pour(without_index(repository), small.nodes[0].ref)["mem"].pages == pages_of([(0, little)])
    take_groups(repository, [little], after=small)
    repository.delete_snapshot(small.ref)
    prune_for_days(repository, clock)
    assert sparse not in repository.list_packs()
    assert backend.names("trash/") == []
    assert sound(repository)


@pytest.mark.parametrize("at_once", [1, usage.SEARCH_CHUNKS])
def test_trees_with_and_without_locations(
    repository: Repository,
    backend: MemoryBackend,
    clock: Clock,
    monkeypatch: pytest.MonkeyPatch,
    at_once: int,
) -> None:
    """Those without are repacked as they always were, whether one search of the index finds them or many."""
    monkeypatch.setattr(usage, "SEARCH_CHUNKS", at_once)
    parts = [random_pages(100, seed) for seed in (7, 8, 9)]
    for part in parts:
        whole = take(repository, {"mem": [(0, part)]})
        take(repository, {"mem": [(0, part[: 30 * 4096])]})
        repository.delete_snapshot(whole.ref)
    for name in backend.names(layout.LOCATIONS):
        backend.delete(name)
    made = take_groups(repository, [parts[0], parts[0]], job="new")
    prune_for_days(repository, clock)
    assert measure_repository(repository, threads=2).garbage_bytes == 0
    assert len(verify_repository(repository, threads=2, share=1).sound) == 4
    assert verify_snapshot(without_index(repository), made.ref, threads=2).ok
    assert sound(repository)


def test_locations_that_only_the_manifest_names_stay(
    repository: Repository, backend: MemoryBackend, clock: Clock
) -> None:
    """A coordinator of an older release has committed the snapshot."""
    made = take_groups(repository, [SHARED])
    repository.commit(job="old", incarnation=0, nodes=[replace(made.nodes[0], locations=None)])
    repository.delete_snapshot(made.ref)
    prune_for_days(repository, clock)
    assert backend.names(layout.LOCATIONS) == made.nodes[0].ref.shortcuts


def test_a_take_keeps_its_locations_for_the_grace(
    repository: Repository, backend: MemoryBackend, clock: Clock
) -> None:
    repository.delete_snapshot(take_groups(repository, [SHARED]).ref)
    for left in (True, False):
        clock.sleep(1.5 * HOUR)
        run_prune(repository, grace=timedelta(hours=2))
        assert bool(backend.names(layout.LOCATIONS)) == bool(backend.names(layout.HINTS)) == left


def test_damaged_locations_harm_nothing(repository: Repository, backend: MemoryBackend, clock: Clock) -> None:
    made = take_groups(repository, [SHARED])
    backend.flip(backend.only(layout.LOCATIONS), 100)
    prune_for_days(repository, clock)
    found = verify_snapshot(repository, made.ref, threads=2)
    assert ([type(problem) for problem in found.problems], found.harmed) == ([IndexDamagedError], False)
    assert verify_repository(repository, threads=2, share=1).sound == (made.ref,)
    rebuild_index(repository)
    assert sound(repository)


def test_a_needed_pack_that_the_index_lacks(
    repository: Repository, backend: MemoryBackend, clock: Clock
) -> None:
    made = take_groups(repository, [SHARED])
    backend.delete(backend.only(layout.INDEXES))
    prune_for_days(repository, clock)
    found = verify_repository(repository, threads=2, share=1)
    assert {type(problem) for problem in found.problems} == {IndexDamagedError}
    assert (found.sound, found.bytes_read) == ((made.ref,), len(SHARED))
    rebuild_index(repository)
    assert verify_repository(repository, threads=2, share=1).problems == ()
