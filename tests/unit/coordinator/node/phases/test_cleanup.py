"""What dead operations have left is put right by the next one, and nothing else is touched."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from cw_snapshot.coordinator.node.phases import cleanup
from cw_snapshot.coordinator.node.phases.cleanup import find_leftovers, recover_dead_operations
from cw_snapshot.snapshot.kernel import procfs, work_folder
from cw_snapshot.snapshot.kernel.tree import find
from cw_snapshot.snapshot.kernel.work_folder import WorkFolder, abandoned_folders
from cw_snapshot.snapshot.process import guard
from cw_snapshot.snapshot.process.guard import (
    JobHarmedError,
    RepairKilledError,
    TreeBusyError,
    check_no_overlap,
)

ROOT = 7


@pytest.fixture(autouse=True)
def parent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Where only this test's operations are."""
    monkeypatch.setattr(work_folder, "PARENT", tmp_path)
    return tmp_path


@pytest.fixture
def left(parent: Path) -> Path:
    """The work folder of an operation on the tree of `ROOT` whose command and guard have died."""
    folder = work_folder.private_base_folder() / "cw-snapshot.dead"
    folder.mkdir(mode=0o700)
    (folder / "guard").write_text(f"cw-guard 1\ntake\nguard {procfs.pid_max()} 1\nroot {ROOT} 1\n")
    return folder


def putting_right(monkeypatch: pytest.MonkeyPatch, error: BaseException) -> None:
    def fails(_: Path) -> None:
        raise error

    monkeypatch.setattr(guard, "repair_job", fails)


def test_harm_to_another_job_is_only_told(
    left: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    putting_right(monkeypatch, JobHarmedError(evidence=["pid 8 is in repair mode"]))
    recover_dead_operations(ROOT + 1)
    assert f"pid {ROOT} failed in {left.name}" in caplog.text
    assert "pid 8" in caplog.text
    assert not left.exists()


def test_harm_to_the_own_job_ends_the_operation(left: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its snapshot might be the one that takes the place of the last good one."""
    putting_right(monkeypatch, JobHarmedError(evidence=[]))
    with pytest.raises(JobHarmedError):
        recover_dead_operations(ROOT)
    assert not left.exists()


def test_an_interrupted_repair_is_done_by_the_next(left: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    putting_right(monkeypatch, KeyboardInterrupt())
    with pytest.raises(KeyboardInterrupt):
        recover_dead_operations()
    assert abandoned_folders() == [left]


def test_a_killed_repair_is_done_by_the_next(
    left: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    program = tmp_path / "killed"
    program.write_text("#!/bin/sh\nkill -9 $$\n")
    program.chmod(0o700)
    monkeypatch.setattr(guard, "program", lambda _: program)
    recover_dead_operations()
    assert "SIGKILL" in caplog.text
    with pytest.raises(RepairKilledError):
        recover_dead_operations(ROOT)
    assert abandoned_folders() == [left]


def test_no_take_of_a_tree_that_a_dead_one_left_stopped(left: Path) -> None:
    """Who puts it right lets it go on, in the middle of the other's pause."""
    tree = find(os.getpid())
    (left / "guard").write_text(f"cw-guard 1\ntake\nroot {os.getpid()} 1\n")
    with pytest.raises(TreeBusyError):
        check_no_overlap(tree)
    (left / "guard").write_text(f"cw-guard 1\ntake\nroot {os.getpid()} 1\nwent\n")
    check_no_overlap(tree)


def test_nobody_repairs_beside_a_living_guard(left: Path) -> None:
    """Its command has died a moment ago; it has not yet locked the folder."""
    assert abandoned_folders() == [left]
    (left / "guard").write_text(f"guard {os.getpid()} {procfs.read_stat(os.getpid()).starttime}\n")
    assert abandoned_folders() == []
    recover_dead_operations()
    assert left.exists()


def test_what_an_operation_makes_that_begins_meanwhile(monkeypatch: pytest.MonkeyPatch) -> None:
    begun: list[WorkFolder] = []

    def tables() -> list[str]:
        begun.append(WorkFolder("new"))
        return ["CRIU-new"]

    monkeypatch.setattr(cleanup, "_criu_tables", tables)
    monkeypatch.setattr(cleanup, "find_shadows", list)
    assert find_leftovers() == []
    begun[0].remove()
