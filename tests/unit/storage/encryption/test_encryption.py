"""An encrypted repository: nothing can be read without a key, and nothing moved or replaced."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

import pytest

from cw_snapshot.errors import ExitCode
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.encryption.cipher import RepositoryCipher
from cw_snapshot.storage.encryption.keys import KeyFile, MasterKey, Passphrase
from cw_snapshot.storage.errors import (
    CommitDamagedError,
    IntegrityError,
    KeyNeededError,
    NotEncryptedError,
    PackDamagedError,
    WrongKeyError,
)
from cw_snapshot.storage.format.config import encode_config, new_config
from cw_snapshot.storage.format.packs import HEADER_SIZE
from cw_snapshot.storage.maintenance.rebuild_index import rebuild_index
from cw_snapshot.storage.maintenance.verify import verify_snapshot
from tests.support.storage.doubles import (
    SMALL_CHUNKS,
    MemoryBackend,
    Pieces,
    manifest_of,
    pages_of,
    pour,
    random_pages,
    take,
    text_pages,
)

KEY = KeyFile(bytes(range(32)), "a file")
WORD = b"attack at dawn!!"
STREAMS: dict[str, Pieces] = {
    "pages/hidden-name": [(1 << 40, WORD * 256 + random_pages(40, 1) + text_pages(20, 2))],
    "pages/2": [(1 << 20, random_pages(40, 1) + bytes(8192) + text_pages(3, 3))],
}
SUMMARY = {"host": "hidden-host", "folder": "/hidden/folder"}


@pytest.fixture
def encrypted(backend: MemoryBackend) -> Repository:
    return Repository.init(backend, chunker=SMALL_CHUNKS, keys=[KEY])


def snapshot(repository: Repository, job: str = "job") -> dict[str, Pieces]:
    """What is in the newest snapshot, through everything that a restore does."""
    commit = repository.read_commit(repository.find(f"latest:{job}"))
    return {name: sorted(sink.pages.items()) for name, sink in pour(repository, manifest_of(commit)).items()}


def stored() -> dict[str, Pieces]:
    return {name: sorted(pages_of(pieces).items()) for name, pieces in STREAMS.items()}


def test_round_trip(backend: MemoryBackend, encrypted: Repository) -> None:
    take(encrypted, STREAMS)
    again = Repository.open(backend, [KEY])
    assert snapshot(again) == stored()
    found = verify_snapshot(again, again.find("latest:job"), threads=1)
    assert found.ok
    assert found.chunks_read == found.chunks > 0
    # Chunks are found again, although the same bytes are never stored twice in the same way.
    packs = backend.names("packs/")
    take(again, STREAMS)
    assert backend.names("packs/") == packs


def told(repository: Repository) -> Iterator[bytes]:
    """What must not be read in the store, in all forms in which it would be there."""
    yield from (b"hidden-name", b"hidden-host", b"/hidden/folder", WORD, random_pages(1, 1)[:64])
    config = repository.config
    yield from (config.key.hex().encode(), f"{config.chunker.seed:016x}".encode())
    for pack in repository.load_index().packs:
        yield bytes.fromhex(pack)  # in an index
    for digest in repository.list_indexes():
        for indexed in repository.read_index(digest):
            yield from (row["id"].tobytes() for row in indexed.entries)


def test_nothing_can_be_read(backend: MemoryBackend) -> None:
    # A small seed is mostly zeros, as is the sealed config's header, and would match that by chance.
    chunker = replace(SMALL_CHUNKS, seed=0x1234_5678_9ABC_DEF1)
    encrypted = Repository.init(backend, chunker=chunker, keys=[KEY])
    take(encrypted, STREAMS, summary=SUMMARY)
    everything = b"".join(backend.objects.values())
    assert [word for word in told(encrypted) if word in everything] == []
    master = encrypted.config.master
    assert master is not None
    assert master not in everything
    assert master.hex().encode() not in everything


def test_all_of_it_can_be_read_without_encryption(backend: MemoryBackend, repository: Repository) -> None:
    """The test above looks for the right things."""
    take(repository, STREAMS, summary=SUMMARY)
    everything = b"".join(backend.objects.values())
    hidden = [word for word in told(repository) if word not in everything]
    # The names of streams and a repeated page are there, but compressed.
    assert set(hidden) <= {b"hidden-name", WORD}


def test_a_key_is_needed_and_the_right_one(backend: MemoryBackend, encrypted: Repository) -> None:
    with pytest.raises(KeyNeededError) as needed:
        Repository.open(backend)
    wrong = [Passphrase(b"guess", "FILE-1"), KeyFile(bytes(32), "FILE-2")]
    with pytest.raises(WrongKeyError) as refused:
        Repository.open(backend, wrong)
    assert needed.value.exit_code == refused.value.exit_code == ExitCode.INTEGRITY
    assert "passphrase of FILE-1 and the key file of FILE-2" in refused.value.message
    assert "guess" not in repr((refused.value, wrong))
    with pytest.raises(IntegrityError):
        Repository.open(backend, [MasterKey(bytes(32))])


def test_the_master_key_opens_it(backend: MemoryBackend, encrypted: Repository) -> None:
    take(encrypted, STREAMS)
    assert encrypted.config.master is not None
    told = MasterKey(encrypted.config.master)
    assert encrypted.config.master.hex() not in repr((told, encrypted.config)).replace("\\x", "")
    assert "master" not in repr(encrypted.config)
    assert snapshot(Repository.open(backend, [told])) == stored()


def test_a_repository_that_was_replaced_by_an_open_one(backend: MemoryBackend, encrypted: Repository) -> None:
    """Otherwise whoever can write to the store gets the next snapshot in the clear."""
    backend.put("config", encode_config(new_config(conditional_writes=True)))
    with pytest.raises(NotEncryptedError) as error:
        Repository.open(backend, [KEY])
    assert error.value.exit_code == ExitCode.INTEGRITY


def test_a_commit_moved_to_another_job(backend: MemoryBackend, encrypted: Repository) -> None:
    name = take(encrypted, STREAMS).ref.name
    backend.put(name.replace("/job/", "/other/"), backend.objects[name])
    with pytest.raises(CommitDamagedError, match="the key does not open it"):
        encrypted.read_commit(encrypted.find("latest:other"))


def test_swapped_packs(backend: MemoryBackend, encrypted: Repository) -> None:
    for seed in (5, 6):
        take(encrypted, {"pages/1": [(0, random_pages(1, seed))]})
    first, second = backend.names("packs/")
    objects = backend.objects
    assert len(objects[first]) == len(objects[second]), "only then is the index of no help"
    objects[first], objects[second] = objects[second], objects[first]
    with pytest.raises(IntegrityError) as error:
        snapshot(encrypted)
    assert "packs/" in error.value.message


def test_swapped_frames() -> None:
    """The hashes of chunks would tell it too: so without them."""
    cipher = RepositoryCipher("ab" * 16, bytes(32))
    pack, other = cipher.for_new_pack(), cipher.for_new_pack()
    frame = memoryview(bytearray(100 + pack.overhead))
    pack.encrypt(b"x" * 100, 48, frame)
    assert b"xx" not in bytes(frame)
    assert cipher.for_pack(pack.salt).decrypt(frame, 48) == b"x" * 100
    for opener, offset in ((pack, 164), (other, 48)):
        with pytest.raises(ValueError, match="another"):
            opener.decrypt(frame, offset)


def test_an_object_of_another_kind_or_repository() -> None:
    cipher = RepositoryCipher("ab" * 16, bytes(32))
    sealed = cipher.encrypt(b"x", "index")
    assert bytes(cipher.decrypt(sealed, "index")) == b"x"
    assert cipher.encrypt(b"x", "index") != sealed
    for opener, kind in ((cipher, "manifest"), (RepositoryCipher("cd" * 16, bytes(32)), "index")):
        with pytest.raises(ValueError, match="does not open"):
            opener.decrypt(sealed, kind)


def test_an_open_pack_has_no_place_in_it(backend: MemoryBackend, encrypted: Repository) -> None:
    elsewhere = MemoryBackend()
    take(Repository.init(elsewhere, chunker=SMALL_CHUNKS), STREAMS)
    for name in elsewhere.names("packs/"):
        backend.put(name, elsewhere.objects[name])
    result = rebuild_index(encrypted)
    assert result.packs == 0
    assert len(result.problems) == len(elsewhere.names("packs/"))


def test_the_index_is_made_anew(backend: MemoryBackend, encrypted: Repository) -> None:
    take(encrypted, STREAMS)
    backend.flip(backend.only("index/"), 100)
    assert snapshot(encrypted) == stored(), "from the footers"
    assert rebuild_index(encrypted).problems == ()
    assert encrypted.load_index(pytest.fail)
    assert snapshot(encrypted) == stored()


def test_a_footer_of_another_pack(backend: MemoryBackend, encrypted: Repository) -> None:
    for seed in (5, 6):
        take(encrypted, {"pages/1": [(0, random_pages(16, seed))]})
    first, second = backend.names("packs/")
    backend.objects[first] = backend.objects[first][:-300] + backend.objects[second][-300:]
    for name in backend.names("index/"):
        backend.delete(name)
    (problem,) = rebuild_index(encrypted).problems
    assert isinstance(problem, PackDamagedError)


def test_a_salt_that_was_changed(backend: MemoryBackend, encrypted: Repository) -> None:
    made = take(encrypted, {"pages/1": [(0, random_pages(16, 5))]})
    backend.flip(backend.only("packs/"), HEADER_SIZE + 3)
    assert not verify_snapshot(encrypted, made.ref, threads=1).ok
