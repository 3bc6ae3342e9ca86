"""The steps of `recover` that the simulation lacks the parts for: replays, caches and other machines.

Tree 1 was on n2, which is dead, and goes to n3.
"""

from dataclasses import replace
from unittest.mock import ANY, MagicMock, Mock, call

import pytest

from cw_snapshot.coordinator.cluster.loss.assessment import JobAssessment
from cw_snapshot.coordinator.cluster.loss.proofs import JobKind
from cw_snapshot.coordinator.cluster.loss.trees import TreeRecord
from cw_snapshot.coordinator.cluster.spares import NoSpareError
from cw_snapshot.coordinator.operations.failures import RestoreAbortedError
from cw_snapshot.coordinator.records.directory import BusyError
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore
from cw_snapshot.coordinator.records.store.interface import HoldLostError
from cw_snapshot.coordinator.recovery import recover
from cw_snapshot.coordinator.recovery.command import processes
from cw_snapshot.coordinator.recovery.decision import Action, Knowledge
from cw_snapshot.coordinator.recovery.driver import JobChangedError
from cw_snapshot.coordinator.recovery.reports import RecoverReport
from cw_snapshot.coordinator.recovery.same_step import ReplayBrokenError, ReplayRefusedError, SameStepReport
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.storage.format.commit import SnapshotRef

JOB = ClusterJob("j", 1, ["n1", "n2"], [], "")
KNOWN = Knowledge(JobKind.PROCESSES, JobAssessment(lost=[1]), has_hook=True)
RESTORED = Mock(snapshot="newest", notes=[], node_facts={})
NEWEST = Mock(snapshot="newest", ref=SnapshotRef("j", "newest"), summary={}, nodes=[])


def error_with(code: str, exit_code: ExitCode = ExitCode.ABORTED) -> CwError:
    error = BusyError(job="j")
    vars(error).update(code=code, exit_code=exit_code, fix="Mend it.")
    return error


@pytest.fixture
def command(monkeypatch, tmp_path):
    """It also records the calls of the other parts, so that one list has the order of all."""
    command = MagicMock(job="j", commits=[NEWEST], first_record=None, jobs=ClusterJobStore(tmp_path))
    type(command).report = property(lambda _: command.timer.report)
    command.timer.report = RecoverReport("j")
    command.request.plan_only = False
    command.latest.job = JOB
    command.spares.to_replace.return_value = (["n2"], [])
    command.held.enter_context.return_value = {"n2": "n3"}
    command.restore.return_value = RESTORED
    monkeypatch.setattr(processes, "SameStepRecovery", lambda *_: command.replay)
    monkeypatch.setattr(processes, "NodeReplacement", lambda *_, **__: command.spares)
    monkeypatch.setattr(processes, "restore", command.restore)
    monkeypatch.setattr(processes, "ClusterExecutor", Mock())
    monkeypatch.setattr(processes.runtime, "sleep", command.sleep)
    return command


@pytest.fixture
def effects(command):
    effects = processes.ProcessEffects(command, Mock(), Mock())
    effects.choose_replacements(KNOWN)
    command.reset_mock()
    return effects


def steps(command) -> list[str]:
    return [name for name, *_ in command.method_calls]


@pytest.mark.parametrize(("plan_only", "raised"), [(False, JobChangedError), (True, NoSpareError)])
def test_a_spare_may_be_taken_by_this_very_job(command, effects, plan_only, raised):
    command.request.plan_only = plan_only
    command.spares.acquire.side_effect = NoSpareError(job="j")
    command.confirm.side_effect = JobChangedError
    with pytest.raises(raised):
        effects.choose_replacements(KNOWN)


def test_only_a_plan_says_that_a_replay_would_come_first(command, effects):
    assert not command.report.notes
    command.request.plan_only = True
    effects.choose_replacements(KNOWN)
    assert "same-step" in command.report.notes[0]


@pytest.mark.parametrize("step", ["prepare", "restore"])
def test_nothing_begins_without_the_hold_on_the_spares(command, effects, step):
    command.spares.check_holds.side_effect = HoldLostError(key="spares/n3")
    with pytest.raises(HoldLostError):
        getattr(effects, step)(KNOWN)
    assert {"begin_operation", "restore"}.isdisjoint(steps(command))


def test_a_tree_of_an_earlier_incarnation_is_not_rescued(command, effects):
    command.running = [TreeRecord("n1", 0, 1, "running"), TreeRecord("n4", 1, 0, "running")]
    effects.rescue(KNOWN)
    rescue = call.replay.rescue([("n1", 0)], "newest", 0)
    assert command.method_calls == [rescue, call.replay.begin_copy(["n1", "n3"]), call.timer.lap("rescue")]


@pytest.mark.parametrize("skipped", [0, 5])
def test_the_log_times_the_first_step_only_if_none_was_skipped(command, effects, skipped):
    command.replay.report = SameStepReport(skipped_steps=skipped)
    effects.restore(KNOWN)
    assert steps(command)[-1] == "held.close"
    effects.replay(KNOWN)
    assert command.phase.mock_calls == [call("restore"), call("first-step")]
    command.replay.await_proof.assert_called_once()
    timed = [call(ANY, command.replay.installed_at)] if skipped else []
    assert command.timer.time_replay.mock_calls == timed
    assert effects.restored is (None if skipped else RESTORED)


@pytest.mark.parametrize("stopped_again", [False, True])
def test_only_a_stop_from_before_the_lost_incarnation_is_forgotten(command, effects, stopped_again):
    command.first_record = replace(JOB, incarnation=0, stop_asked=True)
    command.jobs.save(replace(command.first_record, incarnation=int(stopped_again)))
    effects.restore(KNOWN)
    assert command.jobs.find("j").stop_asked is stopped_again


@pytest.mark.parametrize(
    ("exit_code", "level", "switches"),
    [
        (ExitCode.INTEGRITY, "durable", True),
        (ExitCode.INTEGRITY, "recoverable", False),
        (ExitCode.REFUSED, "durable", False),
    ],
)
def test_the_repositorys_copy_replaces_a_damaged_one(command, effects, exit_code, level, switches):
    command.offered.snapshots = [Mock(commit=NEWEST, level=level)]
    command.restore.side_effect = error_with("damaged", exit_code)
    with pytest.raises(CwError):
        effects.restore(KNOWN)
    assert command.restore.call_count == 1 + switches
    assert ["cached copy" in note for note in command.report.notes] == [True] * switches


def test_a_take_that_has_begun_meanwhile_is_aborted(command, effects):
    command.restore.side_effect = [BusyError(job="j"), RESTORED]
    effects.restore(KNOWN)
    order = ["restore", "abort_operations", "sleep", "restore"]
    assert [step for step in steps(command) if step in order] == order


def test_agents_that_hang_up_may_mean_a_lost_hold(command, effects):
    command.restore.side_effect = error_with("node-unreachable")
    command.spares.check_holds.side_effect = [None, HoldLostError(key="spares/n3")]
    with pytest.raises(HoldLostError):
        effects.restore(KNOWN)


def test_the_advice_after_a_failed_restore():
    again = "`cw-snapshot recover j`, with the same options, tries again."
    assert processes.advice(error_with("restore-unsure"), "j") == again
    assert processes.advice(RestoreAbortedError(cause="criu"), "j") == again
    assert processes.advice(error_with("other"), "j") == f"Mend it. {again}"
    assert processes.advice(error_with("other", ExitCode.REFUSED), "j") == "Mend it."


@pytest.mark.parametrize(
    ("error", "lost_nodes", "notes"),
    [
        (ReplayBrokenError("n3 died"), ["n2"], ["the same-step replay was given up: n3 died"]),
        (ReplayRefusedError(), ["n2"], []),
        (JobChangedError(), [], ["another command has changed the job"]),
    ],
)
def test_a_recovery_begins_anew(command, monkeypatch, error, lost_nodes, notes):
    monkeypatch.setattr(recover, "RecoverCommand", lambda *_: command)
    monkeypatch.setattr(recover, "audit", MagicMock())
    monkeypatch.setattr(recover, "drive", Mock(side_effect=[error, Action.DONE]))
    command.report.lost_nodes = ["n2"]
    command.refusals = []
    report = recover.Recovery(*[Mock()] * 5).run()
    assert (report.lost_nodes, report.notes) == (lost_nodes, notes)
    assert command.timer.keep_death.call_count == len(lost_nodes)
