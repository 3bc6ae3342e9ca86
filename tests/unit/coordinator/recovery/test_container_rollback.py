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
from cw_snapshot.coordinator.records.jobs.standbys import Standby, StandbyRegistry, TargetContainer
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
    assert nodes.rollback.leave_rescue_to_standby(BEFORE) is None
    assert (nodes.done, nodes.now) == ([("mark", 0)], 900)


@pytest.mark.parametrize("gives_up", [0, 100])
def test_recover_rescues_if_no_standby_does(nodes, gives_up):
    nodes.answers = lambda now: replace(BEFORE, rescuing=now <= gives_up)
    assert nodes.rollback.leave_rescue_to_standby(BEFORE) == BEFORE
    assert (nodes.done, nodes.now) == ([("mark", 0)], gives_up + 32)


def test_the_survivors_run_on_if_the_spare_has_gone(nodes):
    nodes.answers = lambda _: replace(BEFORE, waiting=[])
    with pytest.raises(NoReplacementContainerError, match="were not ended"):
        nodes.rollback.leave_rescue_to_standby(BEFORE)
    assert nodes.done == [("mark", 0)]


def test_a_rescue_is_noted_only_while_it_lasts(tmp_path):
    registry = StandbyRegistry(tmp_path)
    registry.bind(os.getpid(), "a")
    with registry.rescuing("a"):
        assert (registry.is_rescuing("a"), registry.is_rescuing("b")) == (True, False)
    assert not registry.is_rescuing("a")


def test_one_silence_of_the_survivors_node_fails_no_restore(nodes):
    nodes.answers = lambda now: survey(*RESTORED) if now else UNHEARD
    assert nodes.rollback.await_restore(BEFORE, "n1") == RESTORED


def test_the_first_node_may_be_silent_in_a_replay_but_not_for_ever(nodes):
    nodes.answers = lambda _: survey(*RESTORED)
    ask = nodes.rollback.cluster.connect().__enter__()["n1"].ask
    ask.side_effect = [*[{"report": None}] * 500, SILENT, {"report": {"steps_lost": 0}}]
    trees, report = nodes.rollback.await_replay(BEFORE, RESTORED)
    assert (trees, report.steps_lost) == (RESTORED, 0)
    ask.side_effect = SILENT
    with pytest.raises(NodeUnreachableError, match="the job was restored"):
        nodes.rollback.await_replay(BEFORE, RESTORED)
