"""Repositories that older versions wrote stay readable for ever. See golden/README.md."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from blake3 import blake3
from storage_doubles import MemoryBackend, PageRecorder, manifest_of, pour, take

from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.encryption.keys import KeyFile, Passphrase, Secret
from cw_snapshot.storage.format.commit import snapshot_time
from cw_snapshot.storage.maintenance.rebuild_index import rebuild_index
from cw_snapshot.storage.maintenance.verify import verify_snapshot

GOLDEN = Path(__file__).parent / "golden"
PASSPHRASE = Passphrase(b"correct horse battery staple", "golden/README.md")
KEY_FILE = KeyFile(bytes(range(32)), "golden/README.md")


def golden(name: str) -> MemoryBackend:
    backend, folder = MemoryBackend(), GOLDEN / name
    for path in folder.rglob("*"):
        if path.is_file():
            backend.put(str(path.relative_to(folder)), path.read_bytes())
    return backend


def digest(stream: PageRecorder) -> str:
    pages = sorted(stream.pages.items())
    return blake3(b"".join(at.to_bytes(8, "little") + page for at, page in pages)).hexdigest()


@pytest.mark.parametrize(
    ("name", "keys"),
    [("plain", []), ("encrypted", [PASSPHRASE]), ("encrypted", [KEY_FILE]), ("planes", []), ("order", [])],
)
def test_every_page_is_there(name: str, keys: list[Secret]) -> None:
    repository = Repository.open(golden(name), keys)
    expected = json.loads((GOLDEN / f"{name}.json").read_text())
    refs = repository.list_snapshots("train")
    assert [ref.snapshot for ref in refs] == list(expected)
    assert repository.find("first") in refs
    for ref in refs:
        streams = pour(repository, manifest_of(repository.read_commit(ref)))
        assert {name: digest(stream) for name, stream in streams.items()} == expected[ref.snapshot]
        assert verify_snapshot(repository, ref, threads=1).ok


def test_the_order_of_takes() -> None:
    repository = Repository.open(golden("order"))
    days = [snapshot_time(ref.snapshot).day for ref in repository.history("train")]
    assert days == [20, 3, 11]
    assert repository.find("latest:train") == repository.find("last")


@pytest.mark.parametrize(("name", "keys"), [("plain", []), ("encrypted", [PASSPHRASE])])
def test_it_can_be_written_to(name: str, keys: list[Secret]) -> None:
    """And what is added is found again: chunks are still cut and named in the same way."""
    backend = golden(name)
    repository = Repository.open(backend, keys)
    packs = backend.names("packs/")
    stream = pour(repository, manifest_of(repository.read_commit(repository.find("first"))))["pages/2"]
    take(repository, {"pages/9": sorted(stream.pages.items())}, "train")
    assert backend.names("packs/") == packs, "these pages were in it"
    for index in backend.names("index/"):
        backend.delete(index)
    assert rebuild_index(repository).packs == len(packs)
