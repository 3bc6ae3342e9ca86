"""How `recover` waits for the standbys of a job in containers. The test plays the nodes, and the clock."""

from __future__ import annotations

import os
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from cw_snapshot.coordinator.cluster.agents import NodeUnreachableError
from cw_snapshot.coordinator.cluster.loss.assessment import JobSurvey
from cw_snapshot.coordinator.cluster.loss.proofs import JobKind
from cw_snapshot.coordinator.cluster.loss.trees import TreeRecord
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.records.jobs.standbys import Standby, StandbyRegistry, TargetContainer
from cw_snapshot.coordinator.recovery import container_rollback
from cw_snapshot.coordinator.recovery.command import standby_waits
from cw_snapshot.coordinator.recovery.command.standby_waits import StandbyWaits
from cw_snapshot.coordinator.recovery.container_rollback import (
    ContainerRollback,
    ContainerSurvey,
    NoReplacementContainerError,
)
from cw_snapshot.snapshot.containers.placeholder import Placeholder

SURVIVOR = TreeRecord("n1", 0, 0, "running", standby="7-1", trees=2)
LOST = TreeRecord("n2", 1, 0, "lost")
SPARE = Standby("a", 2, 2, "n3", TargetContainer(Placeholder(8, 1), "", None))
RESTORED = [replace(SURVIVOR, tree=tree, incarnation=1, restored_from="s") for tree in (0, 1)]
SILENT = NodeUnreachableError(node="n1", address="n1:1", why="timeout")


def survey(*seen, **facts):
    found = ContainerSurvey(
        JobSurvey(JobKind.CONTAINERS, 2, [*seen]),
        waiting=[SPARE],
        awake=["n1", "n2", "n3"],
        silent=[],
        errors={},
        migrating=False,
        stopped_up_to=-1,
        unused=1,
    )
    return replace(found, **facts)


BEFORE = survey(SURVIVOR, LOST)
UNHEARD = survey(LOST, awake=["n2", "n3"], silent=["n1"], errors={"n1": SILENT})


class Nodes:
    """`answers` gives the survey for each second. `done` lists what `recover` has done, and when."""

    def __init__(self, monkeypatch):
        self.now, self.done, self.answers = 0, [], lambda _: BEFORE
        self.rollback = ContainerRollback("a", "", 2, MagicMock(), MagicMock(), MagicMock())
        clock = SimpleNamespace(monotonic=lambda: self.now, sleep=self._sleep)
        monkeypatch.setattr(runtime, "monotonic", clock.monotonic)
        monkeypatch.setattr(runtime, "sleep", clock.sleep)
        monkeypatch.setattr(ContainerRollback, "survey", lambda *_, **__: self.answers(self.now))
        monkeypatch.setattr(ContainerRollback, "require_proof", lambda *_: None)
        monkeypatch.setattr(ContainerRollback, "is_restoring", lambda *_: False)
        for step in ("mark", "rescue", "end"):
            monkeypatch.setattr(
                ContainerRollback, f"{step}_survivors", lambda *_, s=step: self.done.append((s, self.now))
            )

    def _sleep(self, _seconds):
        self.now += 1


@pytest.fixture
def nodes(monkeypatch):
    return Nodes(monkeypatch)


def test_a_standby_that_rescues_is_left_alone(nodes):
    ended = survey(replace(SURVIVOR, state="ended", order={}), LOST)
    nodes.answers = lambda now: {0: UNHEARD, 900: ended}.get(now, replace(BEFORE, rescuing=True))
    assert StandbyWaits(nodes.rollback).leave_rescue_to_standby(BEFORE) is None
    assert (nodes.done, nodes.now) == ([("mark", 0)], 900)


@pytest.mark.parametrize("gives_up", [0, 100])
def test_recover_rescues_if_no_standby_does(nodes, gives_up):
    nodes.answers = lambda now: replace(BEFORE, rescuing=now <= gives_up)
    assert StandbyWaits(nodes.rollback).leave_rescue_to_standby(BEFORE) == BEFORE
    assert (nodes.done, nodes.now) == ([("mark", 0)], gives_up + 32)


def test_the_survivors_run_on_if_the_spare_has_gone(nodes):
    nodes.answers = lambda _: replace(BEFORE, waiting=[])
    with pytest.raises(NoReplacementContainerError, match="were not ended"):
        StandbyWaits(nodes.rollback).leave_rescue_to_standby(BEFORE)
    assert nodes.done == [("mark", 0)]


def test_a_rescue_is_noted_only_while_it_lasts(tmp_path):
    registry = StandbyRegistry(tmp_path)
    registry.bind(os.getpid(), "a")
    with registry.rescuing("a"):
        assert (registry.is_rescuing("a"), registry.is_rescuing("b")) == (True, False)
    assert not registry.is_rescuing("a")


def test_one_silence_of_the_survivors_node_fails_no_restore(nodes):
    nodes.answers = lambda now: survey(*RESTORED) if now else UNHEARD
    assert StandbyWaits(nodes.rollback).await_restore(BEFORE, "n1") == RESTORED


def test_a_large_job_is_surveyed_less_often(nodes, monkeypatch):
    pauses = []
    monkeypatch.setattr(runtime, "sleep", pauses.append)
    nodes.rollback.cluster.nodes = range(2000)
    nodes.answers = lambda _: survey(*RESTORED) if pauses else BEFORE
    StandbyWaits(nodes.rollback).await_restore(BEFORE, "n1")
    assert pauses.pop() == 10
    StandbyWaits(nodes.rollback).leave_rescue_to_standby(BEFORE)
    assert pauses == [10]


def test_the_first_node_may_be_silent_in_a_replay_but_not_for_ever(nodes):
    nodes.answers = lambda _: survey(*RESTORED)
    ask = nodes.rollback.cluster.connect().__enter__()["n1"].ask
    ask.side_effect = [*[{"report": None}] * 500, SILENT, {"report": {"steps_lost": 0}}]
    trees, report = StandbyWaits(nodes.rollback).await_replay(BEFORE, RESTORED)
    assert (trees, report.steps_lost) == (RESTORED, 0)
    ask.side_effect = SILENT
    with pytest.raises(NodeUnreachableError, match="the job was restored"):
        StandbyWaits(nodes.rollback).await_replay(BEFORE, RESTORED)


def test_a_job_that_is_restored_already_needs_no_rescue(nodes):
    nodes.answers = lambda _: survey(SURVIVOR, *RESTORED)
    assert (StandbyWaits(nodes.rollback).leave_rescue_to_standby(BEFORE), nodes.now) == (None, 0)


def test_a_standby_may_not_rescue_for_ever(nodes):
    rescuing = replace(BEFORE, rescuing=True)
    limit = standby_waits.RESCUE_LIMIT.total_seconds()
    nodes.answers = lambda now: rescuing if now < 2 * limit else BEFORE
    assert StandbyWaits(nodes.rollback).leave_rescue_to_standby(BEFORE) == rescuing
    assert limit < nodes.now < limit + 40


def test_a_restore_is_awaited_for_as_long_as_it_is_under_way(nodes, monkeypatch):
    lasts = 3 * deadlines.ROLLBACK.total_seconds()
    monkeypatch.setattr(ContainerRollback, "is_restoring", lambda *_: nodes.now < lasts)
    nodes.answers = lambda _: survey(*reversed(RESTORED))
    assert (StandbyWaits(nodes.rollback).await_restore(BEFORE, "n1"), nodes.now) == (RESTORED, lasts)


@pytest.mark.parametrize("left", [BEFORE, survey(RESTORED[0], LOST), survey(LOST)])
def test_a_rollback_fails_without_a_restore_and_at_once_without_containers(nodes, left):
    nodes.answers = lambda _: left
    with pytest.raises(container_rollback.RollbackFailedError):
        StandbyWaits(nodes.rollback).await_restore(BEFORE, "n1")
    assert nodes.now == (deadlines.ROLLBACK.total_seconds() if left.loss else 0)


def test_trees_of_a_restore_that_has_just_been_undone_are_no_success(nodes):
    surveys = iter([survey(*RESTORED)])
    nodes.answers = lambda _: next(surveys, BEFORE)
    with pytest.raises(container_rollback.RollbackFailedError):
        StandbyWaits(nodes.rollback).await_restore(BEFORE, "n1")


@pytest.mark.parametrize("restored_at", [0, 5])
def test_a_replay_that_ends_in_another_rollback_gives_its_trees(nodes, restored_at):
    marked = [replace(tree, order={}) for tree in RESTORED]
    again = [replace(tree, incarnation=2) for tree in RESTORED]
    nodes.answers = lambda now: survey(*(marked if now < restored_at else again))
    ask = nodes.rollback.cluster.connect().__enter__()["n1"].ask
    ask.side_effect = [{"report": {"reason": why, "disk_bytes": 3}} for why in ("a", "b")]
    trees, report = StandbyWaits(nodes.rollback).await_replay(BEFORE, RESTORED)
    assert (trees, report.reason, report.disk_bytes) == (again, "b", 3)


def test_a_job_may_finish_right_after_its_replay(nodes):
    nodes.answers = lambda _: survey(LOST)
    nodes.rollback.cluster.connect().__enter__()["n1"].ask.return_value = {"report": {"steps_lost": 0}}
    assert StandbyWaits(nodes.rollback).await_replay(BEFORE, RESTORED)[0] == RESTORED


def test_a_signal_ends_the_waits_for_a_rescue_and_a_replay(nodes, monkeypatch):
    monkeypatch.setattr(standby_waits, "raise_if_interrupted", MagicMock(side_effect=InterruptedError))
    nodes.rollback.cluster.connect().__enter__()["n1"].ask.side_effect = [{"report": None}]
    with pytest.raises(InterruptedError):
        StandbyWaits(nodes.rollback).leave_rescue_to_standby(BEFORE)
    with pytest.raises(InterruptedError):
        StandbyWaits(nodes.rollback).await_replay(BEFORE, RESTORED)
