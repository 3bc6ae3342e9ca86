"""Any damage to any object: what comes out is right, or an IntegrityError that names an object."""

from __future__ import annotations

from functools import cache

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cw_snapshot.errors import ExitCode
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.encryption.keys import KeyFile, WrappingSecret
from cw_snapshot.storage.errors import (
    IntegrityError,
    RepositoryNotFoundError,
    SnapshotNotFoundError,
    WrongKeyError,
)
from cw_snapshot.storage.maintenance.verify import verify_snapshot
from cw_snapshot.storage.read.reader import TreeReader
from tests.support.storage.doubles import (
    SMALL_CHUNKS,
    MemoryBackend,
    PageRecorder,
    manifest_of,
    pages_of,
    random_pages,
    take,
    text_pages,
)
from tests.support.storage.strategies import damaged

STREAMS = {
    "rank-0": [(0, random_pages(60, 1) + bytes(3 * 4096) + text_pages(60, 2))],
    "rank-1": [(1 << 40, text_pages(30, 3) + random_pages(60, 1))],
}


KEYS: dict[str, list[WrappingSecret]] = {"plain": [], "encrypted": [KeyFile(b"k" * 32, "FILE")]}
kinds = st.sampled_from(sorted(KEYS))


@cache
def sound(kind: str) -> tuple[dict[str, bytes], str]:
    """All objects of a repository with one snapshot, but for spare ones, and the snapshot's id."""
    backend = MemoryBackend()
    made = take(Repository.init(backend, chunker=SMALL_CHUNKS, keys=KEYS[kind]), STREAMS)
    used = {name: data for name, data in backend.objects.items() if not name.startswith("spare/")}
    return used, made.snapshot


def restored(backend: MemoryBackend, snapshot: str, kind: str) -> dict[str, PageRecorder]:
    """What a restore does: open, find, read the commit, pour."""
    repository = Repository.open(backend, KEYS[kind])
    commit = repository.read_commit(repository.find(snapshot))
    tree = TreeReader(repository, manifest_of(commit))
    sinks = {name: PageRecorder() for name in tree.streams}
    try:
        tree.restore_pages(sinks, threads=1)
    finally:
        for name, sink in sinks.items():
            assert sink.pages.items() <= pages_of(STREAMS[name]).items(), "a wrong page was delivered"
    return sinks


@settings(max_examples=250)
@given(kinds, st.data())
def test_any_damage_to_any_object(kind: str, data: st.DataObject) -> None:
    objects, snapshot = sound(kind)
    backend = MemoryBackend()
    backend.objects = dict(objects)
    name = data.draw(st.sampled_from(sorted(objects)))
    if data.draw(st.integers(0, 9)):
        backend.objects[name] = data.draw(damaged(objects[name]))
    else:
        backend.delete(name)
    try:
        sinks = restored(backend, snapshot, kind)
    except WrongKeyError:
        assert name.startswith("keys/"), "its only key is damaged or gone"
        return
    except IntegrityError as error:
        assert error.exit_code == ExitCode.INTEGRITY
        assert any(part in str(error) for part in (*objects, "of the repository"))
        return
    except (RepositoryNotFoundError, SnapshotNotFoundError):
        assert name not in backend.objects, "the config or the commit is gone"
        return
    assert {name: sink.pages for name, sink in sinks.items()} == {
        name: pages_of(stream) for name, stream in STREAMS.items()
    }


@settings(max_examples=80)
@given(kinds, st.data())
def test_two_objects_exchanged(kind: str, data: st.DataObject) -> None:
    """Each of them is sound, but not in its place."""
    objects, snapshot = sound(kind)
    backend = MemoryBackend()
    backend.objects = dict(objects)
    one, other = data.draw(st.permutations(sorted(objects)))[:2]
    backend.objects |= {one: objects[other], other: objects[one]}
    if {one.partition("/")[0], other.partition("/")[0]} == {"index", "locations"}:
        assert restored(backend, snapshot, kind), "the packs list their own chunks"
        return
    with pytest.raises((IntegrityError, WrongKeyError)) as error:
        restored(backend, snapshot, kind)
    assert error.value.exit_code == ExitCode.INTEGRITY


@settings(max_examples=80)
@given(kinds, st.data())
def test_verification_finds_what_a_restore_would(kind: str, data: st.DataObject) -> None:
    objects, snapshot = sound(kind)
    backend = MemoryBackend()
    backend.objects = dict(objects)
    name = data.draw(st.sampled_from([n for n in sorted(objects) if not n.startswith(("config", "keys/"))]))
    backend.objects[name] = data.draw(damaged(objects[name]))
    repository = Repository.open(backend, KEYS[kind])
    found = verify_snapshot(repository, repository.find(snapshot), threads=1)
    try:
        restored(backend, snapshot, kind)
    except IntegrityError:
        assert not found.ok
