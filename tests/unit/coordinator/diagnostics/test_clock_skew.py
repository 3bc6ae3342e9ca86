from __future__ import annotations

from datetime import UTC, datetime, timedelta
from pathlib import Path

from cw_snapshot.coordinator.diagnostics.clock_skew import notes_of_job, notes_of_take
from cw_snapshot.storage.backends.directory import DirectoryBackend
from cw_snapshot.storage.catalog.repository import Repository

NOON = datetime(2026, 1, 1, 12, tzinfo=UTC)


def commit(repository: Repository, at: datetime) -> str:
    return repository.commit(job="a", incarnation=0, nodes=[], now=at).snapshot


def test_a_take_tells_of_its_own_time(tmp_path: Path) -> None:
    repository = Repository.init(DirectoryBackend(tmp_path / "repository", create=True))
    first = commit(repository, NOON)
    assert notes_of_take(repository, "a", first) == []
    second = commit(repository, NOON - timedelta(days=3))
    (told,) = notes_of_take(repository, "a", second)
    assert first in told
    third = commit(repository, NOON - timedelta(days=2))
    assert notes_of_take(repository, "a", third) == [], "it is later than the one before it"
    assert notes_of_job(repository, "a") == [told]


def test_no_take_fails_for_it(tmp_path: Path) -> None:
    repository = Repository.init(DirectoryBackend(tmp_path / "repository", create=True))
    commit(repository, NOON)
    last = commit(repository, NOON - timedelta(days=3))
    (tmp_path / "repository").rename(tmp_path / "elsewhere")
    assert notes_of_take(repository, "a", last) == []
