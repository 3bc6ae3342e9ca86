"""The steps of `recover` for a job in containers. Rank 1 was on n2, which is silent, and goes to n3."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import ANY, MagicMock, call

import pytest

from cw_snapshot.coordinator.cluster.loss.assessment import JobAssessment
from cw_snapshot.coordinator.cluster.loss.proofs import JobKind
from cw_snapshot.coordinator.cluster.loss.trees import TreeRecord
from cw_snapshot.coordinator.records.directory import BusyError
from cw_snapshot.coordinator.recovery.command import containers
from cw_snapshot.coordinator.recovery.command.containers import ContainerEffects
from cw_snapshot.coordinator.recovery.container_rollback import NoReplacementContainerError
from cw_snapshot.coordinator.recovery.decision import Knowledge
from cw_snapshot.coordinator.recovery.driver import JobChangedError
from cw_snapshot.coordinator.recovery.reports import RecoverReport
from cw_snapshot.coordinator.recovery.same_step import SameStepReport
from cw_snapshot.snapshot.files.restore.rules import FilePolicy
from tests.support.coordinator.index import on_nodes

PLAIN = Knowledge(JobKind.CONTAINERS, JobAssessment())
HOOKED = replace(PLAIN, has_hook=True, needs_rescue=True)
BEFORE = SimpleNamespace(places=lambda _: [("n1", 0), ("n3", 8)], file_policy=lambda: FilePolicy.KEEP)
RESTORED = [TreeRecord(node, tree, 1, "running", restored_from="s") for tree, node in enumerate(["n1", "n3"])]


@pytest.fixture
def command(monkeypatch):
    """It also records the calls of the rollback, so that one list has the order of all."""
    command = MagicMock(job="a", commits=["newest", "older"], report=RecoverReport("a"))
    command.request = SimpleNamespace(
        broken=[], spares=[], files=FilePolicy.REWIND, plan_only=False, if_idle=False, drain=None
    )
    command.cluster.nodes = ["n1", "n2", "n3"]
    command.latest.job = on_nodes("a")
    command.latest.loss.suspects = ["n2", "removed"]
    command.latest.survey.awake = ["n1", "n3"]
    command.report.lost_nodes = ["n1", "n2"]
    command.rollback.survey.return_value = BEFORE
    command.rollback.is_restoring.return_value = False
    command.rollback.plan.return_value = {1: MagicMock(node="n3")}
    command.rollback.await_restore.return_value = RESTORED
    monkeypatch.setattr(containers, "ContainerRollback", MagicMock(return_value=command.rollback))
    monkeypatch.setattr(containers, "StandbyWaits", lambda rollback: rollback)
    monkeypatch.setattr(containers, "require_no_other_job", command.require_no_other_job)
    monkeypatch.setattr(containers.Membership, "of", lambda _: command.membership)
    return command


@pytest.fixture
def effects(command):
    effects = ContainerEffects(command)
    command.reset_mock()
    return effects


@pytest.mark.parametrize("files", [None, *FilePolicy])
def test_the_standbys_get_what_the_user_has_declared(command, files):
    vars(command.request).update(broken=["n1"], spares=["n3"], files=files)
    ContainerEffects(command)
    declared = containers.ContainerRollback.call_args.args[-1]
    assert declared.pop("files", None) == (files and files.for_open_files.value)
    assert declared.pop("sets_aside", False) is (files is FilePolicy.SET_ASIDE)
    assert declared == {"dead": ["n2", "removed"], "broken": ["n1"], "spares": ["n3"]}
    command.rollback.survey.assert_called_once_with(without=["n2", "removed"])


def test_a_restore_by_the_containers_is_left_alone(command, effects):
    command.rollback.is_restoring.return_value = True
    with pytest.raises(BusyError):
        effects.choose_replacements(PLAIN)


@pytest.mark.parametrize("plan_only", [False, True])
def test_a_spare_that_has_just_been_used_is_no_refusal(command, effects, plan_only):
    command.request.plan_only = plan_only
    command.rollback.plan.side_effect = NoReplacementContainerError(job="a", ranks="1")
    command.confirm.side_effect = JobChangedError
    with pytest.raises(NoReplacementContainerError if plan_only else JobChangedError):
        effects.choose_replacements(PLAIN)


@pytest.mark.parametrize(
    ("if_idle", "spares", "checks"), [(True, ["n3", "n4"], 1), (False, ["n3"], 0), (True, ["n4"], 0)]
)
def test_only_a_named_spare_must_be_idle(command, effects, if_idle, spares, checks):
    vars(command.request).update(if_idle=if_idle, spares=spares)
    effects.choose_replacements(PLAIN)
    assert command.require_no_other_job.mock_calls == [call("a", ANY, {"n3"})] * checks
    assert command.mock_calls[-2:] == [
        call.note_trees(chosen=["n1", "n3"], nodes=["n1", "n3"]),
        call.timer.lap("spares"),
    ]


def test_a_rescue_needs_the_hook_and_a_lost_tree(command, effects):
    assert [effects.choose_replacements(known).needs_rescue for known in (PLAIN, HOOKED)] == [False, True]
    command.rollback.plan.return_value = {}
    assert not ContainerEffects(command).choose_replacements(HOOKED).needs_rescue


@pytest.mark.parametrize("drain", [None, "why"])
def test_a_rollback(command, effects, drain):
    command.request.drain = drain
    effects.choose_replacements(PLAIN)
    command.reset_mock()
    assert effects.prepare(PLAIN) == PLAIN
    effects.end_survivors(PLAIN)
    effects.restore(PLAIN)
    assert command.mock_calls == [
        call.begin_operation(),
        call.rollback.end_survivors(BEFORE, ""),
        call.timer.lap("stop"),
        call.phase("restore"),
        call.rollback.await_restore(BEFORE, "n1"),
        call.timer.time_running(),
        call.timer.time_redone(ANY, "newest"),
        call.note_trees(chosen=["n1", "n3"], nodes=["n1", "n3"]),
        call.note_snapshot("s"),
        *[call.membership.drain("n2", "why")] * bool(drain),
    ]
    assert (command.report.recovered, command.report.incarnation) == (True, 1)


def test_a_standby_that_has_rescued_ends_the_survivors_too(command, effects):
    command.rollback.leave_rescue_to_standby.return_value = None
    assert effects.prepare(HOOKED).others_end_survivors
    command.timer.lap.assert_called_once_with("rescue")


def test_otherwise_the_command_rescues_what_runs_by_then(command, effects):
    command.rollback.leave_rescue_to_standby.return_value = "later"
    command.rollback.rescue_survivors.return_value = "why"
    assert not effects.prepare(HOOKED).others_end_survivors
    effects.rescue(HOOKED)
    effects.end_survivors(HOOKED)
    assert command.mock_calls[2:] == [
        call.rollback.rescue_survivors("later", "newest"),
        call.timer.lap("rescue"),
        call.rollback.end_survivors("later", "why"),
    ]


@pytest.mark.parametrize("skipped", [0, 1])
def test_with_the_hook_the_job_is_recovered_only_after_its_replay(command, effects, skipped):
    replayed = SameStepReport(skipped_steps=skipped)
    command.rollback.await_replay.return_value = [replace(tree, incarnation=2) for tree in RESTORED], replayed
    report = command.report
    effects.restore(HOOKED)
    assert not report.recovered
    effects.replay(HOOKED)
    command.assert_has_calls([call.phase("first-step"), call.rollback.await_replay(BEFORE, RESTORED)])
    assert (report.recovered, report.incarnation, report.same_step) == (True, 2, replayed)
    assert command.timer.time_replay.call_count == skipped
