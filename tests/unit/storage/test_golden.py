"""Repositories that older versions wrote stay readable for ever. See golden/README.md."""

from __future__ import annotations

import json
from datetime import timedelta
from pathlib import Path

import pytest
from blake3 import blake3

from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.encryption.keys import KeyFile, Passphrase, Secret
from cw_snapshot.storage.format.commit import Commit, snapshot_time
from cw_snapshot.storage.maintenance.rebuild_index import rebuild_index
from cw_snapshot.storage.maintenance.verify import verify_snapshot
from cw_snapshot.storage.read.metadata import load_metadata
from tests.support.storage.doubles import MemoryBackend, PageRecorder, pour, random_pages, run_prune, sound
from tests.support.storage.job_takes import reads_index, store_job, upgraded_and_pruned, watched

GOLDEN = Path(__file__).with_name("golden")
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


def digests(repository: Repository, commit: Commit) -> dict[str, str]:
    trees = (pour(repository, node.ref) for node in commit.nodes)
    return {name: digest(stream) for streams in trees for name, stream in streams.items()}


WITH_LOCATIONS = [("locations", []), ("locations-encrypted", [KEY_FILE]), ("large", [])]
ALL = [("plain", []), ("encrypted", [KEY_FILE]), ("planes", []), ("order", []), *WITH_LOCATIONS]


@pytest.mark.parametrize(("name", "keys"), [*ALL, ("encrypted", [PASSPHRASE]), ("upgraded", [])])
@pytest.mark.parametrize("upgraded", [False, True])
def test_every_page_is_there(name: str, keys: list[Secret], upgraded: bool) -> None:
    repository = Repository.open(golden(name), keys)
    repository = upgraded_and_pruned(repository, keys) if upgraded else repository
    expected = json.loads((GOLDEN / f"{name}.json").read_text())
    refs = repository.list_snapshots("train")
    assert [ref.snapshot for ref in refs] == list(expected)
    assert repository.find("first") in refs
    for ref in refs:
        assert digests(repository, repository.read_commit(ref)) == expected[ref.snapshot]
        assert verify_snapshot(repository, ref, threads=1).ok


def test_the_order_of_takes() -> None:
    repository = Repository.open(golden("order"))
    days = [snapshot_time(ref.snapshot).day for ref in repository.history("train")]
    assert days == [20, 3, 11]
    assert repository.find("latest:train") == repository.find("last")


@pytest.mark.parametrize(("name", "keys"), WITH_LOCATIONS)
def test_locations_and_metadata_are_used(name: str, keys: list[Secret]) -> None:
    repository, requests = watched(Repository.open(golden(name), keys))
    commit = repository.read_commit(repository.find("first"))
    assert load_metadata(repository, commit.nodes[0].ref) == {"tree": 0}
    assert not [name for _, name in requests if name.startswith("manifests/")]
    assert digests(repository, commit) and not reads_index(requests)


@pytest.mark.parametrize(("name", "keys"), ALL)
def test_it_can_be_written_to(name: str, keys: list[Secret]) -> None:
    """And what is added is found again: chunks are still cut and named in the same way."""
    backend = golden(name)
    repository = Repository.open(backend, keys)
    packs, old = backend.names("packs/"), repository.list_snapshots("train")
    last = repository.read_commit(old[-1])
    expected = digests(repository, last)
    trees = [
        {name: sorted(stream.pages.items()) for name, stream in pour(repository, node.ref).items()}
        for node in last.nodes
    ]
    store_job(repository, *trees, job="train").commit()
    assert backend.names("packs/") == packs, "these pages were in it"

    trees[0]["new"] = [(0, random_pages(20))]
    commit = store_job(repository, *trees, job="train").commit()
    seen, requests = watched(repository)
    written = digests(seen, commit)
    assert written.keys() - expected.keys() == {"new"} and expected.items() <= written.items()
    assert not reads_index(requests)

    for ref in old:
        repository.delete_snapshot(ref)
    run_prune(repository, alone=True, grace=timedelta(), most_unused=0)
    for index in backend.names("index/"):
        backend.delete(index)
    assert rebuild_index(repository).packs == len(backend.names("packs/"))
    assert digests(repository, commit) == written and sound(repository)
