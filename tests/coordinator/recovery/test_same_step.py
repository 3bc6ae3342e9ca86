"""What the leader of a replay makes of the nodes' answers, and what a node keeps for it."""

from __future__ import annotations

import subprocess
import sys
from unittest.mock import MagicMock

import pytest

from cw_snapshot.coordinator.cluster import hook_states
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, JobRecords
from cw_snapshot.coordinator.records.jobs.local import new_record, tree_store
from cw_snapshot.coordinator.records.jobs.removal import remove
from cw_snapshot.coordinator.records.jobs.rollback_marks import (
    replay_outcome,
    rescues_folder,
    save_replay_outcome,
)
from cw_snapshot.coordinator.recovery import same_step
from cw_snapshot.errors import UsageError
from cw_snapshot.snapshot.launch import LaunchedTree

PROVEN = {"runs": True, "step": 11, "taken_at": 2, "phases": ["proven"], "first_skipped": 3, "refusal": ""}


@pytest.mark.parametrize("lost", [False, True])
def test_a_node_that_fails_to_answer_once_ends_no_replay(monkeypatch, lost):
    answers = iter([{0: UsageError(what="silent")}, {0: PROVEN}])
    monkeypatch.setattr(same_step, "hook_states", lambda *_: next(answers))
    recovery, job = same_step.SameStepRecovery("a", MagicMock(), []), ClusterJob("a", 1, ["n1"], [], "")
    recovery._kept = {"newest_step": 9, "plan": {"start": 2, "target": 9}}
    if lost:
        with pytest.raises(same_step.ReplayBrokenError, match="silent"):
            recovery.await_proof(job, lambda: True)
    else:
        recovery.await_proof(job, lambda: False)
        assert (recovery.report.steps_lost, recovery.report.skipped_steps) == (0, 7)


@pytest.mark.parametrize("refusal", ["", "step 7 can't be replayed"])
def test_a_job_is_not_called_ready_after_a_refused_replay(tmp_path, monkeypatch, refusal):
    jobs, job = JobRecords(tmp_path).cluster, ClusterJob("a", 1, ["n1"], [], "")
    jobs.save(job)
    kept = [{"snapshot": "s", "refusal": refusal}] if refusal else []
    monkeypatch.setattr(
        same_step, "ask_each", lambda *_: {"n1": {"kept": kept, "reports": [], "problems": []}}
    )
    monkeypatch.setattr(hook_states, "hook_states", lambda *_: {0: {"refusal": "", "obstacle": ""}})
    recovery = same_step.SameStepRecovery("a", MagicMock(), ["n1"])
    recovery.rescue([], "s")
    recovery.hand_over_recorded(jobs)
    doubt = f"in doubt: its last replay was refused: {refusal}"
    assert hook_states.readiness(jobs.find("a"), MagicMock()) == (doubt if refusal else "ready")


def test_nobody_waits_for_the_outcome_of_a_replay_whose_leader_has_died(tmp_path):
    save_replay_outcome(tmp_path, "a", None)
    assert replay_outcome(tmp_path, "a") is None
    code = (
        f"from {save_replay_outcome.__module__} import *; save_replay_outcome(Path('{tmp_path}'), 'a', None)"
    )
    subprocess.run([sys.executable, "-c", code], check=True)
    assert "has ended before the replay was proven" in replay_outcome(tmp_path, "a")["reason"]


def test_rescued_weights_are_removed_with_their_job(tmp_path):
    gone = LaunchedTree(1, 1, 2)
    record = new_record("a", 0, gone, root=2, command=[], folder="", log="", status=tmp_path / "none")
    tree_store(tmp_path, 0).save(record)
    (rescues_folder(tmp_path, "a") / "1").mkdir(parents=True)
    assert remove(tmp_path, "a", None)
    assert not rescues_folder(tmp_path, "a").exists()
