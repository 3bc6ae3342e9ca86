"""Work folders are told apart from abandoned ones, also in the instant in which they are made."""

from __future__ import annotations

import fcntl
import os
from pathlib import Path

import pytest

from cw_snapshot.snapshot.kernel import work_folder
from cw_snapshot.snapshot.kernel.work_folder import (
    WorkFolder,
    lock_if_abandoned,
    remove_folder,
    work_folder_of,
)

NAME = f"test-of-work-folders.{os.getpid()}"


def test_another_operation_removes_it_before_it_is_locked(monkeypatch: pytest.MonkeyPatch) -> None:
    flock, removed = fcntl.flock, []

    def late(fd: int, how: int) -> None:
        if len(removed) < 2:
            with monkeypatch.context() as context:
                context.setattr(work_folder.fcntl, "flock", flock)
                with lock_if_abandoned(work_folder_of(NAME)) as ours:
                    assert ours, "nothing tells it from an abandoned one yet"
                    remove_folder(work_folder_of(NAME))
            removed.append(fd)
        flock(fd, how)

    monkeypatch.setattr(work_folder.fcntl, "flock", late)
    work = WorkFolder(NAME)
    try:
        assert len(removed) == 2
        with lock_if_abandoned(work.path) as ours:
            assert work.path.is_dir() and not ours
    finally:
        work.remove()
    assert not work.path.exists()


def test_homes_made_at_the_same_moment_all_count(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(work_folder, "PARENT", tmp_path)
    usual = tmp_path / f"cw-snapshot-{os.geteuid()}"
    usual.touch()
    work = WorkFolder(NAME)
    usual.unlink()
    usual.mkdir(mode=0o700)
    assert work_folder.folders_in_use() == [work.path] == [work_folder_of(NAME)]
    with work_folder.registration_lock():
        for home in (usual, work.path.parent):
            with lock_if_abandoned(home) as free:
                assert not free
    work.remove()


def test_who_waited_for_a_removed_folder_has_not_its_successor(monkeypatch: pytest.MonkeyPatch) -> None:
    flock, successors = fcntl.flock, []
    first = WorkFolder(NAME)

    def late(fd: int, how: int) -> None:
        monkeypatch.setattr(work_folder.fcntl, "flock", flock)
        first.remove()
        successors.append(WorkFolder(NAME))
        flock(fd, how)

    monkeypatch.setattr(work_folder.fcntl, "flock", late)
    with lock_if_abandoned(first.path) as ours:
        assert not ours
    successors[0].remove()
