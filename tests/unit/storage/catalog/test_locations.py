"""A reader finds a tree's packs through its locations, and through the index if these fail."""

from __future__ import annotations

import threading
from dataclasses import replace
from datetime import timedelta

import pytest

from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.catalog import trash
from cw_snapshot.storage.catalog.locations import ChunkSearch, object_sizes, read_locations
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import ObjectMissingError
from cw_snapshot.storage.format.commit import Commit
from cw_snapshot.storage.read.metadata import load_metadata
from cw_snapshot.storage.read.reader import TreeReader, load_manifest
from cw_snapshot.storage.write import writer
from tests.support.storage.doubles import (
    FaultyBackend,
    MemoryBackend,
    PageRecorder,
    pages_of,
    random_pages,
    run_prune,
)
from tests.support.storage.job_takes import holds, reads_index, store_job, watched

DATA, OTHER = random_pages(300, 1), random_pages(300, 2)
PART = DATA[: len(DATA) // 10]


def in_a_mostly_unused_pack(repository: Repository) -> Commit:
    """A snapshot of `PART`, which a prune will copy to a new pack."""
    first = store_job(repository, DATA).commit()
    commit = store_job(repository, PART).commit()
    repository.delete_snapshot(first.ref)
    return commit


def test_locations_list_only_the_packs_that_the_tree_needs(repository: Repository) -> None:
    (node,) = in_a_mostly_unused_pack(repository).nodes
    assert node.locations is not None and load_manifest(repository, node.ref).locations == node.locations
    index, table = TreeReader(repository, node.ref, index=repository.load_index()).locate()
    needed = {index.packs[pack] for pack in table.pack}
    assert {pack.digest for pack in read_locations(repository, node.locations)} == needed
    assert len(needed) < len(index.packs)


@pytest.mark.parametrize("harm", ["deleted", "damaged", "no group"])
def test_without_locations_the_index_serves(
    repository: Repository, backend: MemoryBackend, harm: str
) -> None:
    commit = store_job(repository, DATA, DATA).commit()
    if harm == "deleted":
        backend.delete(backend.only("locations/"))
    elif harm == "damaged":
        backend.flip(backend.only("locations/"), 100)
    else:
        commit = replace(commit, nodes=tuple(replace(node, peers=()) for node in commit.nodes))
    assert holds(repository, commit, DATA, DATA)


def test_a_search_of_the_index_keeps_no_foreign_pack(repository: Repository, backend: MemoryBackend) -> None:
    (ref,) = store_job(repository, DATA).refs
    own = set(backend.names("packs/"))
    store_job(repository, OTHER, job="other")
    search = ChunkSearch(repository, load_manifest(repository, ref))
    search.in_index()
    assert not len(search.missing) and set(map(layout.pack_name, search.packs)) == own


def test_moved_chunks_are_restored_and_reused(repository: Repository) -> None:
    commit = in_a_mostly_unused_pack(repository)
    assert run_prune(repository, alone=True, grace=timedelta()).copied_bytes
    assert holds(repository, commit, PART)
    stored = store_job(repository, PART)
    assert stored.new_bytes == 0
    seen, requests = watched(repository)
    assert holds(seen, stored.commit(), PART) and not reads_index(requests)


def test_a_pack_is_used_until_an_hour_before_a_prune_may_delete_it(
    repository: Repository, backend: MemoryBackend
) -> None:
    commit = in_a_mostly_unused_pack(repository)
    backend.times = dict.fromkeys(backend.times, 0)
    assert run_prune(repository, grace=timedelta(hours=2), repack_located=True).copied_bytes
    seen, requests = watched(repository)
    assert holds(seen, commit, PART) and not reads_index(requests)

    for name in backend.names("trash/"):
        backend.times[name] -= 3700
    reader, sink = TreeReader(repository, commit.nodes[0].ref), PageRecorder()
    reader.check()
    for entry in trash.read_trash(backend, repository.cipher):  # as a prune during the restore would
        for digest in entry.packs:
            backend.delete(layout.pack_name(digest))
    reader.restore_pages({"mem": sink}, threads=1)
    assert sink.pages == pages_of([(0, PART)])


def test_a_lost_pack_is_named_before_any_page_is_read(repository: Repository, backend: MemoryBackend) -> None:
    (ref,) = store_job(repository, DATA).refs
    backend.delete(lost := backend.names("packs/")[1])
    with pytest.raises(ObjectMissingError, match=lost):
        TreeReader(repository, ref).check()


def test_another_job_s_copy_replaces_a_damaged_chunk(repository: Repository, backend: MemoryBackend) -> None:
    commit = store_job(repository, DATA).commit()
    backend.flip(backend.names("packs/")[0], 1000)
    store_job(repository, DATA, job="other")
    assert holds(repository, commit, DATA)


def test_the_metadata_of_a_large_tree_is_read_without_its_manifest(
    repository: Repository, backend: MemoryBackend, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writer, "LARGE_MANIFEST", 40)
    large, small = repository.read_commit(store_job(repository, DATA, PART).commit().ref).nodes
    assert small.metadata is None and load_metadata(repository, small.ref) == {"tree": 1}
    seen, requests = watched(repository)
    assert load_metadata(seen, large.ref) == {"tree": 0}
    assert {name for _, name in requests} == {backend.only("metadata/")}
    backend.flip(backend.only("metadata/"), 30)
    assert load_metadata(repository, large.ref) == {"tree": 0}


def test_the_packs_of_a_small_tree_are_looked_for_at_once(backend: MemoryBackend) -> None:
    together = threading.Barrier(5, timeout=30)
    waiting = FaultyBackend(backend, before=lambda *_: together.wait())
    assert object_sizes(waiting, [f"a/{number}" for number in range(5)]) == [None] * 5


def test_sizes_are_in_the_order_of_the_names(backend: MemoryBackend) -> None:
    for size in range(1, 100, 2):
        backend.put(f"a/{size}", bytes(size))
    sizes = object_sizes(backend, [f"a/{size}" for size in range(100)])
    assert sizes == [size if size % 2 else None for size in range(100)]
