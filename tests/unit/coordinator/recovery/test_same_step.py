"""What the leader of a replay makes of the nodes' answers, and what a node keeps for it."""

from __future__ import annotations

import os
import subprocess
import sys
from dataclasses import astuple
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from cw_snapshot.cli import ps_cmd
from cw_snapshot.coordinator.admin.drill.replay_check import first_difference
from cw_snapshot.coordinator.cluster import hook_states
from cw_snapshot.coordinator.cluster.mirror_states import MirrorState
from cw_snapshot.coordinator.node.same_step.files import NoRoomForRescueError, RescueFolder
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, JobRecords
from cw_snapshot.coordinator.records.jobs.local import new_record, tree_store
from cw_snapshot.coordinator.records.jobs.removal import remove
from cw_snapshot.coordinator.records.jobs.rescues import rescues_folder
from cw_snapshot.coordinator.records.jobs.rollback_marks import (
    replay_outcome,
    save_replay_outcome,
)
from cw_snapshot.coordinator.recovery import same_step
from cw_snapshot.errors import UsageError
from cw_snapshot.snapshot.files.job_log.disk_reserve import RESERVE
from cw_snapshot.snapshot.process.launch import LaunchedTree

PROVEN = {"runs": True, "step": 11, "taken_at": 2, "phases": ["proven"], "first_skipped": 3, "refusal": ""}


@pytest.mark.parametrize("lost", [False, True])
def test_a_node_that_fails_to_answer_once_ends_no_replay(monkeypatch, lost):
    answers = iter([{0: UsageError(what="silent")}, {0: PROVEN}])
    monkeypatch.setattr(same_step, "hook_states", lambda *_: next(answers))
    recovery, job = same_step.SameStepRecovery("a", MagicMock(), []), ClusterJob("a", 1, ["n1"], [], "")
    recovery._stored_plan = {"newest_step": 9, "plan": {"start": 2, "target": 9}}
    if lost:
        with pytest.raises(same_step.ReplayBrokenError, match="silent"):
            recovery.await_proof(job, lambda: True)
    else:
        recovery.await_proof(job, lambda: False)
        assert (recovery.report.steps_lost, recovery.report.skipped_steps) == (0, 7)


WAITING = PROVEN | {"step": 3, "phases": ["waiting"], "first_skipped": 0, "obstacle": ""}
COMPUTED = WAITING | {"step": 9, "phases": ["computed"]}
ENDED = {"runs": False, "step": 0, "taken_at": 0, "obstacle": "it does not run"}


@pytest.mark.parametrize(
    ("states", "counts"),
    [
        ([COMPUTED], (0, 0, 7)),
        ([WAITING | {"step": 10}, COMPUTED | ENDED], (0, 0, 7)),
        ([WAITING, COMPUTED | {"step": 4, "obstacle": "the hook is off"}], (None, 0, 0)),
        ([WAITING, PROVEN | ENDED], (0, 7, 0)),
    ],
    ids=["the plan is late", "and the job ends", "the hook turns off", "the job ends after the replay"],
)
def test_steps_are_counted_in_any_order_of_events(monkeypatch, states, counts):
    answers = iter(states)
    monkeypatch.setattr(same_step, "hook_states", lambda *_: {0: next(answers)})
    recovery = same_step.SameStepRecovery("a", MagicMock(), [])
    recovery._stored_plan = {"newest_step": 9, "plan": {"start": 2, "target": 9, "why_start": ""}}
    recovery.await_proof(ClusterJob("a", 1, ["n1"], [], ""), lambda: False)
    report = recovery.report
    assert (report.steps_lost, report.skipped_steps, report.computed_steps) == counts
    assert bool(report.reason) == (not report.skipped_steps)


@pytest.mark.parametrize("refusal", ["", "step 7 can't be replayed"])
def test_a_job_is_not_called_ready_after_a_refused_replay(tmp_path, monkeypatch, refusal):
    jobs, job = JobRecords(tmp_path).cluster, ClusterJob("a", 1, ["n1"], [], "")
    jobs.save(job)
    kept = [{"snapshot": "s", "refusal": refusal}] if refusal else []
    monkeypatch.setattr(
        same_step,
        "ask_each",
        lambda *_: {"n1": {"kept": kept, "reports": [], "problems": [], "excerpts": [], "versions": []}},
    )
    recovery = same_step.SameStepRecovery("a", MagicMock(), ["n1"])
    recovery.rescue([], "s")
    recovery.hand_over_recorded(jobs)
    doubt = f"in doubt: its last same-step replay was refused: {refusal}"
    readiness = readiness_of(monkeypatch, [[1], [1]], start_findings=jobs.find("a").start_findings)
    assert readiness.verdict == (doubt if refusal else "ready")


def test_nobody_waits_for_the_outcome_of_a_replay_whose_leader_has_died(tmp_path):
    save_replay_outcome(tmp_path, "a", None)
    assert replay_outcome(tmp_path, "a") is None
    code = (
        f"from {save_replay_outcome.__module__} import *; save_replay_outcome(Path('{tmp_path}'), 'a', None)"
    )
    subprocess.run([sys.executable, "-c", code], check=True)
    assert "has ended before the same-step replay was verified" in replay_outcome(tmp_path, "a")["reason"]


def test_rescued_weights_are_removed_with_their_job(tmp_path):
    gone = LaunchedTree(1, 1, 2)
    record = new_record("a", 0, gone, root=2, command=[], folder="", log="", status=tmp_path / "none")
    tree_store(tmp_path, 0).save(record)
    (rescues_folder(tmp_path, "a") / "1").mkdir(parents=True)
    assert remove(tmp_path, "a", None)
    assert not rescues_folder(tmp_path, "a").exists()


def running(monkeypatch, prints, **changes):
    return astuple(readiness_of(monkeypatch, prints, **changes))[:3]


def readiness_of(monkeypatch, prints, *, nodes=("n1", "n2"), start_findings=(), **changes):
    """Return the readiness of a job with a rank on each node, whose tensors have these fingerprints."""

    def states(_job, _cluster, wanted=None):
        answers = {}
        for rank, own in enumerate(prints):
            answers[rank] = {"refusal": "", "obstacle": "", "step": 50, "taken_at": 20, "last_stop": 4}
            answers[rank] |= {"journal_from": 1, "why_last_stop": "it saves", **changes}
            if wanted:
                answers[rank]["groups"] = [
                    {"rank": rank, "mirrors": (rank - 1) % len(prints), "group": str(own)}
                ]
            if wanted and wanted["whole"]:
                answers[rank]["fingerprints"] = {str(own): {"prints": own, "names": ["first", "second"]}}
        return answers

    monkeypatch.setattr(hook_states, "hook_states", states)
    job = ClusterJob("a", 1, list(nodes), [], "", start_findings=list(start_findings))
    return hook_states.readiness(job, MagicMock())


@pytest.mark.parametrize("prints", [[[1], [1]], [[1], [2]]])
def test_ps_says_once_why_the_mirror_is_off(monkeypatch, capsys, prints):
    monkeypatch.setattr(hook_states, "mirror_state", lambda *_: MirrorState("no room", 1))
    ps_cmd._note_same_step("a", readiness_of(monkeypatch, prints))
    assert capsys.readouterr().err.count("no room") == 1


@pytest.mark.parametrize("obstacle", ["no answer", "another obstacle"])
def test_ps_says_once_what_hook_and_mirror_both_report(monkeypatch, capsys, obstacle):
    monkeypatch.setattr(hook_states, "mirror_state", lambda *_: MirrorState("on n1: no answer", 1))
    ps_cmd._note_same_step("a", readiness_of(monkeypatch, [[1], [1]], obstacle=obstacle))
    assert capsys.readouterr().err.count("no answer") == 1


@pytest.mark.parametrize("tolerant", [False, True, None])
def test_ps_and_the_report_tell_of_a_tolerance(monkeypatch, capsys, tolerant):
    told = {} if tolerant is None else {"tolerant": tolerant}
    state = readiness_of(monkeypatch, [[1], [1]], **told)
    ps_cmd._note_same_step("a", state)
    said = capsys.readouterr().err
    assert ps_cmd._same_step_fields(state)["tolerant_proof"] is tolerant
    assert ("within a tolerance" in said, "may be a rollback" in said) == (bool(tolerant), tolerant is None)
    monkeypatch.setattr(same_step, "hook_states", lambda *_: {0: PROVEN | told})
    recovery = same_step.SameStepRecovery("a", MagicMock(), [])
    recovery._stored_plan = {"newest_step": 9, "plan": {"start": 2, "target": 9}}
    recovery.await_proof(ClusterJob("a", 1, ["n1"], [], ""), lambda: False)
    assert ("within a tolerance" in recovery.report.reason) == bool(tolerant)


def test_ready_means_that_any_node_may_die_now(monkeypatch):
    same = [[1, 2], [1, 2]]
    assert running(monkeypatch, same) == ("ready", 30, 30)
    assert running(monkeypatch, same, last_stop=45) == ("ready", 5, 30)
    assert running(monkeypatch, same, journal_from=41) == ("ready", 10, 30)
    assert running(monkeypatch, same, taken_at=0) == ("ready", 46, None)
    assert running(monkeypatch, same, last_stop=50)[0].endswith("can't be skipped: it saves")
    assert running(monkeypatch, [[1, 2], [1, 3]])[0].endswith("replica of the state of second on rank 1")
    assert running(monkeypatch, [[1, 2], [1, 3], [4, 2], [4, 3]], nodes="abcd")[0] == "ready"
    assert "the journal of rank 0" in running(monkeypatch, [[1, 2]] * 3, nodes="aab")[0]


def test_a_rescue_may_fill_half_of_what_is_free_beyond_the_reserve(tmp_path, monkeypatch):
    folder, free = RescueFolder(tmp_path, "a", 1), [RESERVE + (8 << 20)]
    monkeypatch.setattr(
        os, "statvfs", lambda _: SimpleNamespace(f_blocks=1 << 40, f_frsize=1, f_bavail=free[0])
    )
    folder.require_room(4 << 20)
    with pytest.raises(NoRoomForRescueError, match="5 MiB"):
        folder.require_room(5 << 20)
    with pytest.raises(NoRoomForRescueError), folder.writing("tensors-0") as file:
        file.write(os.urandom(5 << 20))
        free[0] -= 5 << 20
    assert not list(folder.path.iterdir())


def test_a_drill_names_what_differs_from_the_undisturbed_copy():
    first = {"step": 9, "state": [("weight", 1)], "kept": [("a kept tensor of shape [3]", 2)]}
    assert first_difference(first, first) == ""
    assert first_difference(first, first | {"state": [("weight", 5)]}).startswith("weight differs")
    assert first_difference(first, first | {"kept": []}).startswith("a kept tensor of shape [3] differs")
    assert "could not be compared" in first_difference(first, {})
