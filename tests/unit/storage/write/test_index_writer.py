"""The next take uses what an interrupted one has stored."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from cw_snapshot.storage.backends.backend import StoredObject
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.encryption.keys import KeyFile
from cw_snapshot.storage.errors import StoreDeniedError
from cw_snapshot.storage.write.index_writer import IndexWriter
from tests.support.storage.doubles import (
    DAY,
    HOUR,
    SMALL_CHUNKS,
    Clock,
    FaultyBackend,
    MemoryBackend,
    indexed_pack,
    interrupted_take,
    manifest_of,
    over,
    pages_of,
    pour,
    random_ids,
    random_pages,
    run_prune,
    sound,
    take,
)

DATA = random_pages(800, 5)
STREAMS = {"mem": [(0, DATA)]}


@pytest.mark.parametrize("keys", [[], [KeyFile(bytes(range(32)), "key")]], ids=["plain", "encrypted"])
def test_nothing_is_stored_twice(backend: MemoryBackend, clock: Clock, keys: list[KeyFile]) -> None:
    interrupted_take(Repository.init(backend, chunker=SMALL_CHUNKS, keys=keys), DATA, after=8)
    repository = Repository.open(backend, keys)
    assert len(repository.list_packs()) == 8
    clock.sleep(20 * HOUR)
    assert run_prune(repository).marked == 0
    commit = take(repository, STREAMS)
    assert sum(repository.list_packs().values()) < 1.02 * len(DATA)
    for _ in range(2):
        clock.sleep(DAY)
        assert run_prune(repository).marked == 0
    assert pour(repository, manifest_of(commit))["mem"].pages == pages_of(STREAMS["mem"])


def test_what_is_marked_is_not_used_and_goes(repository: Repository, clock: Clock) -> None:
    interrupted_take(repository, DATA, after=8)
    clock.sleep(DAY)
    assert run_prune(repository).marked == 8
    take(repository, STREAMS)
    clock.sleep(DAY)
    assert run_prune(repository).deleted == 8
    assert sound(repository)


def test_a_finished_take_leaves_one_index(repository: Repository) -> None:
    assert list(take(repository, STREAMS).indexes) == list(repository.list_indexes())
    assert not repository.load_index().interim_packs


def test_keys_that_may_only_add(repository: Repository, backend: MemoryBackend) -> None:
    def refuse(verb: str, name: str) -> None:
        if verb == "delete":
            raise StoreDeniedError(store="memory", what="AccessDenied")

    take(over(repository, FaultyBackend(backend, before=refuse)), STREAMS)
    assert len(repository.list_indexes()) > 1
    assert sound(repository)


def test_few_objects_cover_most_of_a_large_take(repository: Repository, backend: MemoryBackend) -> None:
    packs = [indexed_pack([chunk], number) for number, chunk in enumerate(random_ids(3200))]
    indexes = IndexWriter(backend, repository.cipher, least=2 * packs[0].size)
    for pack in packs:
        indexes.add_pack(pack)
    assert len(repository.list_indexes()) <= 32
    assert len(repository.load_index().packs) >= 0.8 * len(packs)
    assert {backend.objects[name][84:88] for name in backend.names("index/")} == {b"\xff" * 4}, "the hint"


def test_a_listing_that_misses_both_the_interim_and_the_final_index(repository: Repository) -> None:
    class Racing(FaultyBackend):
        raced = False

        def list(self, prefix: str) -> Iterator[StoredObject]:
            if prefix != "index/" or self.raced:
                yield from super().list(prefix)
            self.raced |= prefix == "index/"

    take(repository, STREAMS)
    assert sound(over(repository, Racing(repository.backend)))
