from __future__ import annotations

from datetime import timedelta

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cw_snapshot.storage.catalog.trash import (
    mark_for_deletion,
    marked_among,
    read_trash,
    store_clock,
)
from cw_snapshot.storage.encryption.cipher import RepositoryCipher
from cw_snapshot.storage.errors import ForeignObjectError, StoreFullError, TrashDamagedError
from cw_snapshot.storage.format.trash_entry import decode_trash
from cw_snapshot.storage.pages import Bytes
from tests.support.storage.doubles import Clock, FaultyBackend, MemoryBackend
from tests.support.storage.strategies import damaged, survives

OWNER = RepositoryCipher("ab" * 16)
PACKS, MANIFESTS = [f"{number:064x}" for number in range(3)], [f"{9:064x}"]


def entry() -> tuple[MemoryBackend, str]:
    backend = MemoryBackend(Clock())
    mark_for_deletion(backend, OWNER, timedelta(hours=24), PACKS, MANIFESTS)
    return backend, backend.only("trash/")


SOUND = entry()[0].objects.popitem()[1]


def test_round_trip() -> None:
    backend, name = entry()
    (found,) = read_trash(backend, OWNER)
    assert (found.name, found.marked, found.deletable_at) == (name, 1e9, 1e9 + 86400)
    assert (found.packs, found.manifests) == (frozenset(PACKS), frozenset(MANIFESTS))
    assert read_trash(backend, OWNER, known=[name]) == []
    assert marked_among([found], [*PACKS, "f" * 64]) == frozenset(PACKS)


def test_nothing_is_marked_by_no_entry() -> None:
    backend = MemoryBackend()
    mark_for_deletion(backend, OWNER, timedelta(), [], [])
    assert backend.objects == {}


def test_a_full_store_is_emptied_little_by_little() -> None:
    """An entry for all that could be freed may be larger than what is free."""
    backend = MemoryBackend(Clock())

    class Full(FaultyBackend):
        def put(self, name: str, data: Bytes) -> None:
            if len(data) > 4096:
                raise StoreFullError(store="memory", what="as ordered")
            super().put(name, data)

    names = [f"{number:064x}" for number in range(1000)]
    done = mark_for_deletion(
        Full(backend), RepositoryCipher("ab" * 16, bytes(32)), timedelta(), names, MANIFESTS
    )
    (found,) = read_trash(backend, RepositoryCipher("ab" * 16, bytes(32)))
    assert found.packs == frozenset(names[:done])
    assert done > 0


def test_one_that_can_not_be_read_may_name_everything() -> None:
    backend, name = entry()
    backend.flip(name, 30)
    (found,) = read_trash(backend, OWNER)
    assert isinstance(found.damage, TrashDamagedError)
    assert marked_among([found], ["f" * 64]) == ["f" * 64]


def test_foreign() -> None:
    with pytest.raises(ForeignObjectError, match="trash/x"):
        decode_trash(SOUND, "trash/x", 0.0, RepositoryCipher("cd" * 16))


@given(damaged(SOUND) | st.binary(max_size=300))
def test_any_bytes(data: bytes) -> None:
    survives(lambda d: decode_trash(d, "trash/x", 0.0, OWNER), data)


def test_encrypted() -> None:
    backend, cipher = MemoryBackend(Clock()), RepositoryCipher("ab" * 16, bytes(32))
    mark_for_deletion(backend, cipher, timedelta(), PACKS, [])
    assert PACKS[0].encode() not in backend.objects[backend.only("trash/")]
    assert read_trash(backend, cipher)[0].packs == frozenset(PACKS)
    assert read_trash(backend, RepositoryCipher("ab" * 16, bytes(31) + b"1"))[0].damage is not None


def test_the_time_of_the_store() -> None:
    backend = MemoryBackend(Clock())
    assert store_clock(backend) == 1e9
    assert backend.objects == {}


def test_only_what_was_marked_is_counted_when_a_store_has_room_again() -> None:
    failures = [StoreFullError(store="memory", what="as ordered")]

    class FullOnce(MemoryBackend):
        def put(self, name: str, data: Bytes) -> None:
            if failures:
                raise failures.pop()
            super().put(name, data)

    assert mark_for_deletion(FullOnce(), OWNER, timedelta(), PACKS, []) == len(PACKS)
