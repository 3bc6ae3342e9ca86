"""What `recover` does about trees and records that another machine has made. The job runs on a and b."""

from dataclasses import replace
from datetime import timedelta
from unittest.mock import MagicMock, Mock

import pytest

from cw_snapshot.coordinator.cluster.leases import LeaseStatus
from cw_snapshot.coordinator.cluster.loss.node_survey import NodeSurvey
from cw_snapshot.coordinator.cluster.loss.trees import TreeRecord
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.recovery import failure_detector
from cw_snapshot.coordinator.recovery.command import party
from cw_snapshot.coordinator.recovery.driver import JobChangedError
from tests.support.coordinator.lost_trees import JOB

A = TreeRecord("a", 0, 1, "running", started="2001")
B = TreeRecord("b", 1, 1, "running", started="2001")
STALE = TreeRecord("c", 1, 0, "running", started="2000")


@pytest.fixture
def trees(monkeypatch):
    """What the nodes report. A node without a tree is silent."""
    trees = [A, B]

    def survey_nodes(*_):
        return NodeSurvey(0, list(trees), [tree.node for tree in trees], [], {})

    for module in (party, failure_detector):
        monkeypatch.setattr(module, "survey_nodes", survey_nodes)
    return trees


@pytest.fixture
def command(tmp_path, trees):
    request = Mock(job=JOB.id, assume_dead=[], broken=[], plan_only=True)
    command = party.RecoverCommand(request, Settings(state_dir=tmp_path), MagicMock(witnesses={}), print)
    command.jobs.save(JOB)
    command.kill = Mock()
    return command


def test_a_tree_that_has_appeared_since_the_survey_is_not_killed(command, trees):
    known = command.survey()
    trees[0] = replace(A, incarnation=2)
    with pytest.raises(JobChangedError):
        command.confirm(known)


def test_a_tree_whose_node_has_fallen_silent_must_still_be_killed(command, trees):
    known = command.survey()
    trees.remove(B)
    command.confirm(known)
    assert command.running == [A, B]


@pytest.mark.parametrize(("plan_only", "note"), [(True, "still runs"), (False, "still ran, and was killed")])
def test_a_node_that_was_wrongly_assumed_dead(command, trees, plan_only, note):
    trees.append(STALE)
    command.request.plan_only = plan_only
    command.survey()
    command.finish_without_loss()
    assert command.report.notes == [f"c: tree 1 of incarnation 0 {note}"]
    assert [call.args[0] for call in command.kill.mock_calls] == ([] if plan_only else [[STALE]])


def test_a_record_that_lags_behind_is_named(command):
    command.survey()
    command.jobs.save(replace(JOB, incarnation=0))
    command.finish_without_loss()
    assert command.report.notes[0].startswith("another machine has restored the job as incarnation 1")


@pytest.mark.parametrize(
    ("stopped", "answering", "asked"), [(False, 2, True), (True, 2, False), (False, 1, False)]
)
def test_only_a_whole_job_is_asked_whether_it_refuses_its_replay(
    command, trees, monkeypatch, stopped, answering, asked
):
    monkeypatch.setattr(failure_detector, "wants_same_step", lambda _: True)
    monkeypatch.setattr(failure_detector, "refusing_trees", Mock(return_value=[0]))
    command.jobs.save(replace(JOB, stop_asked=stopped))
    del trees[answering:]
    assert (command.survey().loss.lost == [0]) is asked
    assert failure_detector.refusing_trees.called is asked


@pytest.mark.parametrize(("left_of_newer", "proven"), [(0.0, ["b"]), (5.0, [])])
def test_a_lease_that_a_failed_restore_has_left_hides_no_proof(
    command, trees, monkeypatch, left_of_newer, proven
):
    own = LeaseStatus(JOB.incarnation, timedelta(seconds=8), {0: 8, 1: 0}, {}, [], JOB.started)
    newer = replace(own, incarnation=2, left_on={"c": left_of_newer})
    monkeypatch.setattr(failure_detector.FailureDetector, "_read_lease", lambda *_: newer)
    monkeypatch.setattr(failure_detector.leases, "lease_status", lambda *_: own)
    trees.remove(B)
    assert command.survey().loss.dead_by_lease == proven


@pytest.mark.parametrize(
    ("shared", "state", "incarnation"), [(True, "lost", 1), (True, "running", 2), (False, "lost", 2)]
)
def test_a_failed_restores_tree_is_no_later_incarnation(
    command, trees, monkeypatch, shared, state, incarnation
):
    command.jobs.save(replace(JOB, leaving=["b"]))
    monkeypatch.setattr(type(command.jobs), "shared", shared)
    monkeypatch.setattr(
        failure_detector.FailureDetector, "_reconstruct", lambda *_: replace(JOB, incarnation=2)
    )
    trees[:] = [TreeRecord("a", 0, 2, state, started="2002", restored_from="x")]
    assert command.survey().loss.incarnation == incarnation
