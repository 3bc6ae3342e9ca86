"""What an agent believes of a mirror, and when it deletes the slots."""

from __future__ import annotations

import fcntl
import shutil
import time
from types import SimpleNamespace

import pytest
from hypothesis import given, seed, settings
from hypothesis import strategies as st

from cw_snapshot.coordinator.node.mirror import answers, folders
from cw_snapshot.coordinator.node.mirror.ranks import RankMirrorStatus, parse_status
from cw_snapshot.coordinator.node.mirror.states import tree_mirror
from cw_snapshot.coordinator.records.directory import flocked, write_json
from cw_snapshot.coordinator.records.jobs.local import JobState, JobView

VALUES = st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=3) | st.just([])
FIELDS = ("slot_bytes", "every", "most_again", "stall_s", "problem")


@pytest.fixture
def job(tmp_path):
    folder = folders.make_memory_folder(tmp_path / "state", "n1", tmp_path) / "job"
    for name in ("live-1", "taken-1"):
        (folder / name).mkdir(parents=True)
    return folder


@pytest.mark.parametrize(
    ("end", "minutes", "left"),
    [
        (None, 100, ["live-1", "taken-1"]),
        (0, 0, ["taken-1"]),
        (1, 10, ["live-1", "taken-1"]),
        (1, 20, ["taken-1"]),
        (1, 70, []),
    ],
)
def test_slots_outlast_a_failed_tree_only_while_a_rescue_can_come(
    job, tmp_path, monkeypatch, end, minutes, left
):
    record = SimpleNamespace(started="")
    view = JobView(record, JobState.RUNNING)
    store = SimpleNamespace(knows=lambda _: True, find=lambda _: view)
    monkeypatch.setattr(answers, "tree_stores", lambda _: {0: store})
    answers.tend(tmp_path / "state", time.time())
    view = view if end is None else JobView(record, JobState.ENDED, end)
    answers.tend(tmp_path / "state", time.time() + 60 * minutes)
    assert sorted(one.name for one in job.glob("*")) == left
    assert job.parent.exists() == bool(left)


def test_a_folder_that_others_can_enter_is_not_ours_and_an_orphan_is_deleted(job, tmp_path):
    folders.remove_orphans("n1", tmp_path)
    job.parent.chmod(0o755)
    assert folders.job_folder(tmp_path / "state", "job") is None
    job.parent.chmod(0o700)
    assert folders.job_folder(tmp_path / "state", "job") == job
    shutil.rmtree(tmp_path / "state")
    folders.remove_orphans("n1", tmp_path)
    assert not job.parent.exists()


def test_a_ranks_word_is_not_enough(job, tmp_path):
    def problem() -> str:
        return tree_mirror(tmp_path / "state", "job", {0: RankMirrorStatus(0, "")})["problem"]

    assert "not set up" in problem()
    write_json(job / "live-1/holder.json", {"node": "n2"})
    write_json(job / "live-1/links.json", {"held": [0], "problems": {}})
    assert "process has ended" in problem()
    with flocked(job / "live-1", fcntl.LOCK_EX):
        assert problem() == ""
        write_json(job / "live-1/links.json", {"held": [], "problems": {}})
        assert "no version yet" in problem()


@seed(1)
@settings(max_examples=100, deadline=None)
@given(st.just(1) | VALUES, VALUES | st.fixed_dictionaries(dict.fromkeys(FIELDS, st.just(1) | VALUES)))
def test_a_hook_may_answer_anything(rank, mirror):
    status = parse_status({"rank": rank, "mirror": mirror})
    assert status is None or (0 <= status.slot_bytes < 1 << 50 and 0 <= status.stall_s < float("inf"))
