"""The whole repository: which snapshots are whole, each chunk read once."""

from __future__ import annotations

import pytest

from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.encryption.keys import KeyFile
from cw_snapshot.storage.errors import (
    ChunkDamagedError,
    IndexDamagedError,
    KeyDamagedError,
    PackDamagedError,
    TrashDamagedError,
)
from cw_snapshot.storage.format.commit import Commit
from cw_snapshot.storage.format.packs import HEADER_SIZE
from cw_snapshot.storage.maintenance.verify_repository import RepositoryVerifyResult, verify_repository
from tests.support.storage.doubles import FaultyBackend, MemoryBackend, over, random_pages, take

SHARED = random_pages(100, 1)


@pytest.fixture
def snapshots(repository: Repository) -> list[Commit]:
    contents = [SHARED, SHARED + random_pages(60, 2), random_pages(60, 3)]
    return [take(repository, {"mem": [(0, content)]}) for content in contents]


def verify(repository: Repository, share: float = 1.0) -> RepositoryVerifyResult:
    return verify_repository(repository, threads=2, share=share)


def pack_of(repository: Repository, snapshot: Commit) -> str:
    digest = repository.read_index(snapshot.indexes[0])[0].digest
    return f"packs/{digest[:2]}/{digest}"


def test_sound(repository: Repository, backend: MemoryBackend, snapshots: list[Commit]) -> None:
    read: list[str] = []
    watched = FaultyBackend(
        backend, after=lambda verb, name: read.append(name) if verb == "get_range" else None
    )
    found = verify(over(repository, watched))
    assert set(found.sound) == {snapshot.ref for snapshot in snapshots}
    assert (found.damaged, found.problems) == ((), ())
    assert found.packs == len(backend.names("packs/"))
    assert found.chunks == found.chunks_read == len(repository.load_index())
    assert 220 * 4096 <= found.bytes_read <= 236 * 4096, "what two snapshots share is read once"
    assert verify(repository, share=0).chunks_read == 0


def test_a_damaged_chunk_harms_those_that_need_it(
    repository: Repository, backend: MemoryBackend, snapshots: list[Commit]
) -> None:
    backend.flip(pack_of(repository, snapshots[0]), HEADER_SIZE)
    found = verify(repository)
    assert [type(problem) for problem in found.problems] == [ChunkDamagedError]
    assert set(found.damaged) == {snapshots[0].ref, snapshots[1].ref}
    assert found.sound == (snapshots[2].ref,)


def test_garbage_is_verified_because_the_next_take_may_rely_on_it(
    repository: Repository, backend: MemoryBackend, snapshots: list[Commit]
) -> None:
    backend.flip(pack_of(repository, snapshots[2]), HEADER_SIZE)
    repository.delete_snapshot(snapshots[2].ref)
    found = verify(repository)
    assert len(found.problems) == 1
    assert found.damaged == ()


def test_without_reading_chunks(
    repository: Repository, backend: MemoryBackend, snapshots: list[Commit]
) -> None:
    footer = pack_of(repository, snapshots[0])
    backend.flip(footer, len(backend.objects[footer]) - 60)
    backend.delete(pack_of(repository, snapshots[2]))
    backend.flip(f"snapshots/job/{snapshots[1].snapshot}", 60)
    found = verify(repository, share=0)
    assert len(found.problems) == 3
    assert PackDamagedError in {type(problem) for problem in found.problems}
    assert set(found.damaged) == {snapshots[1].ref, snapshots[2].ref}


def test_a_damaged_index(repository: Repository, backend: MemoryBackend, snapshots: list[Commit]) -> None:
    backend.flip(f"index/{snapshots[2].indexes[0]}", 60)
    found = verify(repository)
    assert [type(problem) for problem in found.problems] == [IndexDamagedError]
    assert found.damaged == (), "the packs tell where its chunks are"


def test_keys_and_trash_are_looked_at(backend: MemoryBackend) -> None:
    """Nothing else tells of them before they are needed."""
    repository = Repository.init(backend, keys=[KeyFile(b"a" * 32, "a"), KeyFile(b"b" * 32, "b")])
    backend.flip(backend.names("keys/")[0], 100)
    backend.put(f"trash/{'a' * 32}", b"")
    assert [type(problem) for problem in verify(repository).problems] == [KeyDamagedError, TrashDamagedError]


def test_garbage_that_is_pruned_meanwhile(
    repository: Repository, backend: MemoryBackend, snapshots: list[Commit]
) -> None:
    name = pack_of(repository, snapshots[2])
    repository.delete_snapshot(snapshots[2].ref)

    def prune(verb: str, asked: str) -> None:
        if verb == "get_range" and asked == name:
            backend.delete(name)

    found = verify(over(repository, FaultyBackend(backend, before=prune)))
    assert name not in backend.objects
    assert found.problems == ()
