"""Keys are added and removed without touching what is stored; one always stays."""

from __future__ import annotations

import json

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.documents import encode_with_checksum
from cw_snapshot.storage.encryption.keyring import Keyring
from cw_snapshot.storage.encryption.keys import Argon2Cost, KeyFile, Passphrase, decode_key, wrap_key
from cw_snapshot.storage.errors import (
    IntegrityError,
    KeyDamagedError,
    KeyInUseError,
    KeyNotFoundError,
    KeyRemovalConflictError,
    UnsupportedFormatError,
    WrongKeyError,
)
from tests.support.storage.doubles import SMALL_CHUNKS, FaultyBackend, MemoryBackend, over, random_pages, take
from tests.support.storage.strategies import damaged, survives

QUICK = Argon2Cost(memory_kib=8, passes=1, lanes=1)
OLD, NEW = Passphrase(b"old", "FILE"), Passphrase(b"new", "FILE")
FILE = KeyFile(b"f" * 32, "FILE")
MASTER, OWNER = b"m" * 32, "ab" * 16
KEY_ID, SOUND = wrap_key(MASTER, OLD, OWNER, "ops", QUICK)


def keyring(repository: Repository) -> Keyring:
    return Keyring(repository.backend, repository.config.repository_id)


def test_rotation(backend: MemoryBackend) -> None:
    repository = Repository.init(backend, chunker=SMALL_CHUNKS, keys=[OLD], effort=QUICK)
    take(repository, {"pages/1": [(0, random_pages(4))]})
    before = {name: data for name, data in backend.objects.items() if "keys/" not in name}
    assert repository.config.master is not None
    keyring(repository).add(repository.config.master, NEW, "next year", QUICK)

    opened = Repository.open(backend, [NEW])
    (old, new), problems = keyring(opened).list()
    if old.label:
        old, new = new, old  # of the same second
    assert (old.kind, new.label, opened.opened_by, problems) == ("passphrase", "next year", new.id, [])
    keyring(opened).remove(old.id, opened.opened_by)
    with pytest.raises(WrongKeyError, match="passphrase of FILE"):
        Repository.open(backend, [OLD])
    assert Repository.open(backend, [OLD, NEW]).config == repository.config
    assert {name: backend.objects[name] for name in before} == before


def test_spare_copies(backend: MemoryBackend) -> None:
    """One flipped bit in the config, or in the only key, must not be the end of everything."""
    first = Repository.init(backend, keys=[FILE])
    keyring(first).add(first.config.master or b"", NEW, effort=QUICK)
    before = dict(backend.objects)
    for name in ("config", *backend.names("keys/")):
        assert backend.objects[f"spare/{name}"] == backend.objects[name]
        backend.flip(name, 100)
    with pytest.raises(IntegrityError, match="spare/") as error:
        Repository.open(backend, [FILE])
    assert error.value.exit_code == 7
    backend.objects |= {
        name.removeprefix("spare/"): backend.objects[name] for name in backend.names("spare/")
    }
    assert backend.objects == before
    opened = Repository.open(backend, [FILE])
    (other,) = (key.id for key in keyring(opened).list()[0] if key.id != opened.opened_by)
    keyring(opened).remove(other, opened.opened_by)
    assert backend.names("spare/keys/") == [f"spare/keys/{opened.opened_by}"], "it would open it still"


def test_two_that_remove_each_others_key(backend: MemoryBackend) -> None:
    """At the same time: one key stays, or nothing could be read any more."""
    repository = Repository.init(backend, keys=[KeyFile(b"a" * 32, "a"), KeyFile(b"b" * 32, "b")])
    one, other = (key.id for key in keyring(repository).list()[0])

    def remove_ours(verb: str, name: str) -> None:
        if verb == "delete" and name == f"keys/{other}":
            keyring(repository).remove(one, other)

    theirs = over(repository, FaultyBackend(backend, before=remove_ours))
    with pytest.raises(KeyRemovalConflictError, match=one):
        keyring(theirs).remove(other, one)
    assert backend.names("keys/") == [f"keys/{other}"]


def test_a_key_that_somebody_removes_meanwhile(backend: MemoryBackend) -> None:
    repository = Repository.init(backend, keys=[KeyFile(b"a" * 32, "a"), KeyFile(b"b" * 32, "b")])
    one, other = (key.id for key in keyring(repository).list()[0])

    def remove_it(verb: str, name: str) -> None:
        if verb == "get_range" and name == f"keys/{other}":
            backend.delete(name)

    with pytest.raises(KeyNotFoundError, match=other):
        keyring(over(repository, FaultyBackend(backend, before=remove_it))).remove(other, one)


def test_the_last_key_can_not_be_removed(backend: MemoryBackend) -> None:
    Repository.init(backend, keys=[FILE])
    repository = Repository.open(backend, [FILE])
    assert repository.opened_by is not None
    with pytest.raises(KeyInUseError):
        keyring(repository).remove(repository.opened_by, repository.opened_by)
    assert Repository.open(backend, [FILE])


@pytest.mark.parametrize("key_id", ["0" * 16, "", "../config", "config"])
def test_a_key_that_is_not_there(backend: MemoryBackend, key_id: str) -> None:
    repository = Repository.init(backend, keys=[FILE])
    with pytest.raises(KeyNotFoundError):
        keyring(repository).remove(key_id, None)


def test_a_damaged_key_is_named_and_does_not_keep_others_from_opening(backend: MemoryBackend) -> None:
    Repository.init(backend, keys=[FILE])
    backend.put("keys/0123456789abcdef", b"?")
    assert Repository.open(backend, [FILE])
    with pytest.raises(WrongKeyError) as error:
        Repository.open(backend, [KeyFile(bytes(32), "FILE")])
    assert "keys/0123456789abcdef is damaged" in "".join(error.value.evidence)


def test_wrapping() -> None:
    key = decode_key(SOUND, f"keys/{KEY_ID}")
    assert (key.kind, key.label, key.repository_id) == ("passphrase", "ops", OWNER)
    assert key.unwrap(OLD) == MASTER
    assert key.unwrap(NEW) is None
    assert key.unwrap(KeyFile(OLD.data, "FILE")) is None
    assert MASTER.hex() not in SOUND.decode()
    assert "old" not in repr(OLD)


def changed(**fields: object) -> bytes:
    return encode_with_checksum(json.loads(SOUND) | fields)


def test_nothing_in_a_key_can_be_changed() -> None:
    """Whoever can write to the store can make the checksum right again."""
    data = changed(label="somebody else's")
    assert decode_key(data, f"keys/{KEY_ID}").unwrap(OLD) is None


@pytest.mark.parametrize(
    "kdf",
    [
        {"memory_kib": 1 << 40},
        {"memory_kib": 1},
        {"passes": 1 << 30},
        {"passes": 0},
        {"lanes": 0},
        {"lanes": 1 << 20},
        {"salt": "00"},
    ],
)
def test_a_key_can_not_make_its_reader_work_for_ever(kdf: dict[str, object]) -> None:
    data = changed(kdf=json.loads(SOUND)["kdf"] | kdf)
    with pytest.raises(KeyDamagedError):
        decode_key(data, f"keys/{KEY_ID}")


def test_newer() -> None:
    for data in (changed(schema="cw-snapshot/key/2"), changed(kdf={"algorithm": "kms", "salt": "00" * 32})):
        with pytest.raises(UnsupportedFormatError):
            decode_key(data, f"keys/{KEY_ID}")


@settings(max_examples=200)
@given(damaged(SOUND) | st.binary(max_size=100))
def test_any_bytes(data: bytes) -> None:
    survives(lambda d: decode_key(d, f"keys/{KEY_ID}"), data)
