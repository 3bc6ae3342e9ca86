"""Finding what a job made after its snapshot, and the journal of moved checkpoints."""

from __future__ import annotations

import json
import math
import os
import random
import time

import pytest

from cw_snapshot.snapshot.files.kinds import is_checkpoint_folder
from cw_snapshot.snapshot.files.later import entries, folders
from cw_snapshot.snapshot.files.later.entries import PostSnapshotSearch
from cw_snapshot.snapshot.files.later.moves import CheckpointMoves
from cw_snapshot.snapshot.kernel.access.trusted_paths import ROOT


def test_the_names_of_checkpoints():
    saves = "checkpoint-500 checkpoint_3 step-12 global_step9 iter_0000200 step100-unsharded checkpoints/12"
    others = "checkpoints step100_baseline ckpt1b 12 epochs iter_" + " step" + "1" * 200 + "x"
    assert [name for name in f"{saves} {others}".split() if is_checkpoint_folder(f"/{name}")] == saves.split()


@pytest.mark.parametrize(
    ("working", "command", "may"),
    [
        ("/p", "train", True),
        ("/p", "train --dropout high --data data", True),
        ("/p", "train --output_dir runs/b", False),
        ("/p", "train --output_dir=runs/a/", True),
        ("/p", "train job.dump_folder=runs", True),
        ("/q", "eval --out b --model /p/runs/a/step-1", True),
        ("/q", "train", False),
        ("/", "train", False),
        ("", "train", True),
    ],
)
def test_whether_another_job_may_use_a_checkpoint(working, command, may):
    assert folders.may_use(folders.of_commands([working], [command.split()]), "/p/runs/a/step-2") is may


def search_from_now():
    time.sleep(0.02)
    search = PostSnapshotSearch(ROOT, {os.getuid()}, time.time(), math.inf)
    time.sleep(0.02)
    return search


@pytest.mark.parametrize("has_birth_times", [True, False])
def test_a_checkpoint_that_was_begun_before_is_not_later(tmp_path, monkeypatch, has_birth_times):
    if not has_birth_times:
        monkeypatch.setattr(entries, "birth_time", lambda _: None)
    (tmp_path / "step-1").mkdir()
    (tmp_path / "step-1/model").touch()
    search = search_from_now()
    for name in ("step-1/optimizer", "new/step-2/part", "new/plots", "__pycache__"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "step-3").symlink_to("step-1")
    later = {
        entry.path: entry.is_checkpoint for entry in search.run(folders.of_commands([str(tmp_path)], []))
    }
    assert later == {f"{tmp_path}/new/step-2": True, f"{tmp_path}/new": False, f"{tmp_path}/step-3": False}


def test_an_open_file_leads_to_its_run_and_to_no_other(tmp_path):
    for name in ("a/runs/today", "b"):
        (tmp_path / name).mkdir(parents=True)
    search = search_from_now()
    for name in "ab":
        (tmp_path / name / "step-1").mkdir()
    job = folders.of_commands(["/"], [], [f"{tmp_path}/a/runs/today"])
    assert [entry.path for entry in search.run(job)] == [f"{tmp_path}/a/step-1"]


def test_a_crowded_folder_hides_no_other(tmp_path, monkeypatch):
    monkeypatch.setattr(entries, "MOST_NAMES_OF_FOLDER", 10)
    search = search_from_now()
    for name in ("out/step-1", *(f"samples/{number}" for number in range(30))):
        (tmp_path / name).mkdir(parents=True)
    assert search.run(folders.of_commands([str(tmp_path)], []))[0].path == f"{tmp_path}/out/step-1"
    assert search.unfinished == [f"{tmp_path}/samples"]


@pytest.fixture
def checkpoint(tmp_path):
    (tmp_path / "out/step-1/model").mkdir(parents=True)
    return tmp_path / "out/step-1"


def moves_in(working, *arguments):
    return CheckpointMoves("job", [str(working)], ["train", *map(str, arguments)], ROOT, None)


def set_aside(moves, checkpoint):
    return moves.set_aside([(str(checkpoint), checkpoint.stat().st_ino, 100.0)], lambda _: True)


def test_the_next_restore_undoes_the_move_of_one_that_died_with_its_node(tmp_path, checkpoint, monkeypatch):
    monkeypatch.setattr(CheckpointMoves, "_start_undoer", lambda _: None)
    set_aside(moves_in(tmp_path), checkpoint)
    assert not checkpoint.exists()
    moves_in(tmp_path).put_back(taken_at=50.0)
    assert checkpoint.exists() and os.listdir(tmp_path) == ["out"]


def test_a_final_move_is_undone_by_a_start_from_another_folder(tmp_path, checkpoint):
    moves = moves_in(tmp_path, "--output_dir", "out")
    set_aside(moves, checkpoint)
    moves.finish(job_runs=True)
    assert os.listdir(checkpoint.parent) == [], "a framework may take any entry there for a checkpoint"
    assert moves_in(tmp_path).put_back(taken_at=50.0) == []
    moves_in("/usr", "--output_dir", checkpoint.parent).put_back()
    assert (checkpoint / "model").exists()


def test_nothing_moves_that_cannot_be_recorded(checkpoint):
    (line,) = set_aside(moves_in("/no/such"), checkpoint)
    assert "can't be recorded" in line and checkpoint.exists()


def test_a_damaged_journal_moves_nothing_and_raises_nothing(tmp_path, checkpoint):
    journal = tmp_path / ".cw-set-aside-job"
    journal.mkdir()
    os.mkfifo(journal / "fifo.json")
    good = {
        "version": 1,
        "origin": f"{tmp_path}/x",
        "aside": str(checkpoint),
        "inode": 1,
        "created": 1,
        "moved": 2,
    }
    odd = [None, "", "/", "..", "a\0", "\ud800", "x" * 5000, [], {}, -1, 1e999, 10**400, str(journal)]
    chance = random.Random(77)  # noqa: S311
    for number in range(300):
        text = json.dumps(
            chance.choice([good | {chance.choice(list(good)): chance.choice(odd)}] * 9 + odd[:8])
        )
        (journal / f"{number}.json").write_text(text[: chance.choice([None, None, 20])])
    moves_in(tmp_path).put_back()
    assert sorted(os.listdir(tmp_path)) == [journal.name, "out"] and checkpoint.exists()
