"""No older release prunes a large repository, also after its own repair of the index."""

from __future__ import annotations

from pathlib import Path

import pytest

from cw_snapshot.storage.backends.directory import DirectoryBackend
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.encryption.keys import KeyFile
from tests.release.installation import Command, Installation
from tests.support.engine import Engine
from tests.support.storage.doubles import SMALL_CHUNKS, random_pages
from tests.support.storage.job_takes import store_job

RELEASES = ["oldest", *(pytest.param(name, marks=pytest.mark.slow) for name in ("second", "third"))]


@pytest.mark.parametrize("encrypted", [False, pytest.param(True, marks=pytest.mark.slow)])
@pytest.mark.parametrize("release", RELEASES)
def test_an_older_prune_deletes_nothing(
    release: str, encrypted: bool, request: pytest.FixtureRequest, engine: Engine, lasting: Path
) -> None:
    older = Command(Installation(lasting / release, request.getfixturevalue(release)).python, engine)
    folder, key = lasting / "large", lasting / "key"
    key.write_bytes(bytes(range(32)))
    keys = [KeyFile(key.read_bytes(), "key")] if encrypted else []
    engine.environment["CW_SNAPSHOT_REPOSITORY"] = str(folder)
    engine.environment |= {"CW_SNAPSHOT_KEY_FILE": str(key)} if encrypted else {}
    repository = Repository.init(
        DirectoryBackend(folder, create=True), chunker=SMALL_CHUNKS, keys=keys, large=True
    )
    for seed in range(2):
        store_job(repository, random_pages(20, seed)).commit()
    before = {found.name for found in repository.backend.list("")}
    prune = ("repo prune", "--keep-last", "1", "--alone", "--grace", "0")

    refused = older(*prune, exits=7)
    assert refused["code"] == "prune-refused" and "version 256" in str(refused["evidence"])
    assert older("repo repair-index", exits=7)["code"] == "unsupported-format"
    older(*prune, exits=7)
    assert {found.name for found in repository.backend.list("")} == before
