"""`init_repository`, which every rank may call."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from cw_snapshot.storage.backends.directory import DirectoryBackend
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import (
    KeyNeededError,
    NotEncryptedError,
    RepositoryExistsError,
    UnsupportedUrlError,
    WrongKeyError,
)
from cw_snapshot.tensors import creation
from cw_snapshot.tensors.creation import CreationRaceError, init_repository
from cw_snapshot.tensors.series import Series


@pytest.fixture
def key(tmp_path: Path) -> Path:
    (tmp_path / "key").write_bytes(b"k" * 32)
    return tmp_path / "key"


@pytest.mark.parametrize("encrypted", [False, True])
def test_all_callers_of_a_race_get_the_same_repository(tmp_path: Path, key: Path, encrypted: bool) -> None:
    key_file = key if encrypted else None
    start = threading.Barrier(8)

    def call(folder: Path) -> str:
        start.wait(10)
        init_repository(folder, key_file=key_file)
        return Series(folder, "run", None, key_file=key_file).repository.config.repository_id

    with ThreadPoolExecutor(8) as pool:
        for number in range(5):
            assert len(set(pool.map(call, [tmp_path / str(number)] * 8))) == 1


def test_the_probe_of_another_caller_is_no_foreign_file(tmp_path: Path) -> None:
    (tmp_path / "probes").mkdir()
    init_repository(tmp_path)
    Repository.open(tmp_path)


def test_another_rank_creates_it_if_rank_0_does_not(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RANK", "3")
    monkeypatch.setattr(creation, "_HEAD_START", 0.1)
    init_repository(tmp_path)
    Repository.open(tmp_path)


def test_the_key_must_fit_an_existing_repository(tmp_path: Path, key: Path) -> None:
    init_repository(tmp_path / "plain")
    init_repository(tmp_path / "encrypted", key_file=key)
    with pytest.raises(NotEncryptedError):
        init_repository(tmp_path / "plain", key_file=key)
    with pytest.raises(KeyNeededError):
        init_repository(tmp_path / "encrypted")
    key.write_bytes(b"x" * 32)
    with pytest.raises(WrongKeyError):
        init_repository(tmp_path / "encrypted", key_file=key)


@pytest.mark.parametrize(
    ("name", "error"), [("notes/todo", UnsupportedUrlError), ("packs/00", RepositoryExistsError)]
)
def test_a_folder_with_other_data_is_refused(tmp_path: Path, name: str, error: type[Exception]) -> None:
    (tmp_path / name).parent.mkdir()
    (tmp_path / name).write_text("data")
    with pytest.raises(error):
        init_repository(tmp_path)
    assert not (tmp_path / "config").exists()


def test_without_conditional_writes_the_caller_must_be_alone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(DirectoryBackend, "put_if_absent", lambda self, *given: self.put(*given) or True)
    with pytest.raises(CreationRaceError):
        init_repository(tmp_path)
    assert not (tmp_path / "config").exists()
    init_repository(tmp_path, alone=True)
    init_repository(tmp_path)
