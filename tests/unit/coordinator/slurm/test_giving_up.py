"""Saved work is given up only when tasks start from the top, and then with a line and a count (P18)."""

from __future__ import annotations

import errno
import os
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import MagicMock, Mock

import pytest

from cw_snapshot.coordinator.cluster.jobs import ClusterJobRunsError
from cw_snapshot.coordinator.cluster.slurm_steps import StepSurvey
from cw_snapshot.coordinator.operations.failures import RestoreAbortedError
from cw_snapshot.coordinator.protocol.lifecycle.outcomes import OutcomeCause
from cw_snapshot.coordinator.protocol.lifecycle.protection import NoticeTerms
from cw_snapshot.coordinator.protocol.lifecycle.start import MOST_INTERRUPTED_RESTORES
from cw_snapshot.coordinator.records.commands import digests_of
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore
from cw_snapshot.coordinator.records.outcome_log import CountedOutcome, count_outcome
from cw_snapshot.coordinator.records.slurm.fleet_rules import FleetDocument
from cw_snapshot.coordinator.records.slurm.job_record import step_digests
from cw_snapshot.coordinator.records.slurm.record_parts import ProtectedStep, RequeueCause
from cw_snapshot.coordinator.records.slurm.step_matching import match_step
from cw_snapshot.coordinator.recovery.resume import cached
from cw_snapshot.coordinator.recovery.resume.attempts import ResumeResult
from cw_snapshot.coordinator.recovery.resume.sources import AllSnapshots
from cw_snapshot.coordinator.schedulers import slurm_client, slurm_preemption, slurm_queue
from cw_snapshot.coordinator.slurm.node import on_begin, on_exit, restorer
from cw_snapshot.coordinator.slurm.node.allocation import AllocationWatch
from cw_snapshot.coordinator.slurm.rules import old_trees, steering
from cw_snapshot.coordinator.slurm.rules.connected_steps import stop_protecting
from cw_snapshot.coordinator.slurm.runner import unasked_starts
from cw_snapshot.coordinator.slurm.runner.watcher import SlurmWatcher
from cw_snapshot.snapshot.runtimes.slurm_tasks import SlurmStepId
from cw_snapshot.storage.catalog.bad_marks import bad_snapshots
from tests.support.requeued_step import SAVED, TAKEN, RequeuedStep
from tests.support.saved_job import RESUMES, SavedJob
from tests.support.slurm_records import STEP_ID

TRAIN = digests_of(["train"], [])
WAY_BACK = f"scancel 7; sbatch --snapshot-from={STEP_ID} SCRIPT"
ABORTED = RestoreAbortedError(cause="it does not stop")


@pytest.fixture
def site(tmp_path, monkeypatch):
    return SavedJob(tmp_path, monkeypatch)


@pytest.fixture
def step(tmp_path, monkeypatch):
    return RequeuedStep(tmp_path, monkeypatch)


def wait_for_restore(site):
    site.requeue()
    answer = site.begin()
    site.change(lambda record: match_step(record, "0", 2, TRAIN, ""))
    return answer


# -- the one place ----------------------------------------------------------------------


def test_a_decision_that_no_task_has_heard_costs_nothing(site):
    wait_for_restore(site)
    site.change(lambda record: record.start_anew("0", "some of its tasks are missing"))
    assert wait_for_restore(site) == RESUMES
    assert (site.record.starts["0"].id, site.outcomes()) == (STEP_ID, [])


def test_a_cause_outlasts_an_attempt_whose_script_has_not_asked(site):
    site.requeue(RequeueCause.OTHER)
    site.change(lambda record: record.begin_attempt(1, 1005, "n[1-2]", RequeueCause.OTHER))
    site.requeue(RequeueCause.PREEMPTION)
    assert "requeued without a preemption" in site.begin()
    assert WAY_BACK in site.begin()
    site.requeue(RequeueCause.PREEMPTION)
    assert site.begin() == "start -"
    assert site.outcomes() == [("started-anew", "own-end")]


def test_a_line_that_may_have_died_with_its_node_is_written_again(site):
    site.requeue(RequeueCause.OTHER)
    assert WAY_BACK in site.begin()
    site.requeue(RequeueCause.NODE_FAILURE)
    assert "requeued without a preemption" in site.begin()
    assert site.outcomes() == [("started-anew", "own-end")]
    site.run_step("new", "0")
    site.requeue(RequeueCause.NODE_FAILURE)
    assert "from the top" not in site.begin()


def test_a_changed_command_is_counted_and_has_its_way_back_before_any_adoption(site):
    site.requeue()
    site.begin()
    site.change(lambda record: match_step(record, "0", 2, digests_of(["other"], []), ""))
    assert "To go back" in on_begin.answer(site.task(state="waiting"), 0)
    assert (site.resumable(), site.outcomes()) == ([], [("started-anew", "changed")])


def test_a_finished_step_that_gets_a_saved_ones_number_does_not_replace_it(site):
    site.run_step("prepare", "1")
    site.change(lambda record: record.finish("1"))
    site.requeue()
    site.begin()
    site.change(lambda record: match_step(record, "0", 2, digests_of(["prepare"], []), ""))
    assert on_begin.answer(site.task(state="waiting"), 0) == "start -"
    assert site.resumable() == [STEP_ID]


def test_only_interrupted_restores_in_a_row_exhaust_the_tries(site):
    for _ in range(MOST_INTERRUPTED_RESTORES):
        assert wait_for_restore(site) == RESUMES
    site.change(lambda record: record.note_resumed("0"))
    for _ in range(MOST_INTERRUPTED_RESTORES):
        assert wait_for_restore(site) == RESUMES
    assert "restores in a row" in wait_for_restore(site)
    assert site.outcomes() == [("started-anew", "restores-interrupted")]


@pytest.mark.parametrize("restored_from", ["a snapshot", None])
def test_a_step_that_has_lost_its_protection_is_told_if_it_had_a_snapshot(site, restored_from):
    jobs = Mock(find=lambda _: SimpleNamespace(restored_from=restored_from))
    stop_protecting(site.documents, jobs, site.record, "steps 0 and 1 share a unix socket")
    site.requeue()
    assert ("share a unix socket" in site.begin()) is bool(restored_from)
    assert site.outcomes() == [("started-anew", "unprotected")] * bool(restored_from)


@pytest.fixture
def told(monkeypatch):
    """The lines that the runner has the script's agent write."""
    lines = []

    def ask_each(_topic, requests, _time):
        lines.extend(question["line"] for _, question in requests.values())
        return {node: {"has_script": True} for node in requests}

    monkeypatch.setattr(unasked_starts, "ask_each", ask_each)
    return lines


@pytest.mark.parametrize(
    ("number", "is_wrapped", "cause", "lines"),
    [("0", True, "not-resumed-in-time", 0), ("0", False, "changed", 1), ("3", True, "changed", 1)],
    ids=["its wrapper has given up", "without a wrapper", "under another number"],
)
def test_the_runner_gives_up_for_tasks_that_got_no_answer(site, told, number, is_wrapped, cause, lines):
    digests = step_digests("0", "/work", ["train"], [])
    site.change(lambda record: setattr(record.steps[0], "digests", digests))
    site.requeue()
    site.begin()
    task = {"folder": "/work", "command": ["train"], "size": 2, "variables": ""}
    survey = StepSurvey([("n1", task)] * is_wrapped)
    for _ in range(2):
        unasked_starts.note_start(
            site.documents, MagicMock(nodes=["n1"]), site.job, site.record, number, survey
        )
    assert (site.resumable(), site.outcomes()) == ([], [("started-anew", cause)])
    assert [WAY_BACK in line for line in told] == [True] * lines


def test_a_start_while_protection_is_off_has_its_line_and_its_count(site, told):
    site.requeue()
    site.change(lambda record: record.begin_attempt(1, 1005, "n[1-2]", RequeueCause.SAVED))
    for _ in range(2):
        cluster = MagicMock(nodes=["n1"])
        unasked_starts.note_unprotected_attempt(site.documents, cluster, site.job, site.record, is_off=True)
    assert (len(told), site.outcomes()) == (1, [("started-anew", OutcomeCause.CHANGED)])


def test_a_job_that_no_policy_selects_any_more_has_its_line_and_its_count(site, told, monkeypatch):
    watcher = SlurmWatcher(site.settings, Mock(), print)
    monkeypatch.setattr(watcher, "_cluster", lambda: MagicMock(nodes=["n1"]))

    def look():
        assert not watcher._select(FleetDocument([]), {7: site.job}, {7: site.record}, Mock(), {})

    look()
    assert site.record.running
    site.requeue()
    site.update(state="RUNNING", started=1005)
    look()
    look()
    assert (len(told), site.outcomes()) == (1, [("started-anew", "changed")])


# -- saved work that is passed by ------------------------------------------------------


def adopt(site, number, command):
    step = ProtectedStep(f"new.{number}", number, 1, 2, digests_of([command], []), site.now)
    site.change(lambda record: record.add_step(step))
    unasked_starts.note_adoption(site.documents, MagicMock(nodes=["n1"]), site.job, site.record)


def test_a_changed_step_under_a_later_number_replaces_the_saved_one(site, told):
    site.run_step("prepare", "1")
    site.change(lambda record: record.finish("1"))
    site.requeue()
    site.begin()
    for number in "01":
        site.change(
            lambda record, number=number: match_step(record, number, 2, digests_of(["prepare"], []), "")
        )
        adopt(site, number, "prepare")
    assert site.resumable() == [STEP_ID]
    adopt(site, "2", "other")
    assert (site.resumable(), site.outcomes()) == ([], [("started-anew", "changed")])
    assert ["saved step 0" in line and WAY_BACK in line for line in told] == [True]


@pytest.fixture
def passed(site, told):
    """The saved step had the number 1. Step 0 has another command, and may only prepare for it."""
    site.change(lambda record: setattr(record.steps[0], "step", "1"))
    site.requeue()
    site.begin()
    adopt(site, "0", "other")
    assert (site.resumable(), told) == ([STEP_ID], [])
    return site


@pytest.mark.parametrize(("fate", "count"), [({}, 1), ({"preempted": 1000}, 0), ({"attempt": 2}, 0)])
def test_the_scripts_own_exit_gives_up_what_it_has_passed_by(passed, monkeypatch, fate, count):
    monkeypatch.setattr(on_exit, "write_to_stderr", write := Mock())
    passed.update(**fate)
    task = passed.task()
    for _ in range(2):
        on_exit.note_passed_work(
            replace(task, step=SlurmStepId(7, "batch"), facts=replace(task.facts, restarts=1))
        )
    assert passed.outcomes() == [("started-anew", "changed")] * count
    assert [b"saved step 1" in call.args[2][0] for call in write.call_args_list] == [True] * count


def test_the_runner_counts_that_if_slurm_has_ended_the_job(passed):
    passed.tracker._end_departed([passed.record], {7: "TIMEOUT"})
    assert passed.record is None
    assert passed.outcomes() == [("ended-unfinished", "time-limit"), ("started-anew", "changed")]


def test_a_job_that_ends_before_any_new_work_has_not_started_anew(site):
    site.requeue()
    site.begin()
    site.tracker._end_departed([site.record], {7: "CANCELLED"})
    assert site.outcomes() == [("ended-unfinished", "requested")]


# -- a failed allocation ----------------------------------------------------------------


@pytest.mark.parametrize("fate", [{"state": "COMPLETING"}, {"state": "PENDING", "attempt": 2}])
@pytest.mark.quick("P18")
def test_a_restore_that_ends_with_its_attempt_says_nothing(step, monkeypatch, fate):
    monkeypatch.setattr(slurm_queue, "single_job", lambda _: replace(step.job, **fate))
    step.errors = [ABORTED]
    assert step.resume(SAVED).outcome == "restoring"
    assert (step.tried, step.outcomes(), len(step.record.resumable)) == ([step.newest], [], 1)


def test_a_suspension_costs_neither_a_try_nor_the_wait(step, monkeypatch):
    def single_job(_):
        return replace(step.job, state="SUSPENDED" if step.now < 5000 else "RUNNING")

    monkeypatch.setattr(slurm_queue, "single_job", single_job)
    step.errors = [ABORTED]
    assert step.resume(SAVED).outcome == "resumed"
    assert (step.tried, step.now >= 5000) == ([step.newest] * 2, True)
    assert not bad_snapshots(step.repository)


@pytest.mark.parametrize(
    ("terms", "ends", "state"),
    [(NoticeTerms(300, restarts=True), 0, "INTERRUPTED"), (None, 9000, "RUNS")],
    ids=["without a time limit", "it was only suspended"],
)
def test_a_restorer_knows_whether_the_job_is_in_its_grace_time(step, monkeypatch, terms, ends, state):
    monkeypatch.setattr(slurm_preemption, "terms_of", lambda _: terms)
    step.job = replace(step.job, ends=ends)
    step.now += 200
    assert AllocationWatch(step.record).look(afresh=True).name == state


@pytest.mark.parametrize("has_next_attempt", [False, True])
def test_a_task_that_waits_beyond_its_attempt_gives_nothing_up(site, monkeypatch, has_next_attempt):
    monkeypatch.setattr(on_begin, "environment_of", lambda _: {"SLURM_RESTART_COUNT": "1"})
    wait_for_restore(site)
    site.requeue(RequeueCause.NODE_FAILURE)
    if has_next_attempt:
        site.begin()
    answers = [on_begin.answer(site.task(1, "waiting"), waited) for waited in (59, 61)]
    assert (answers, site.resumable(), site.outcomes()) == (["wait", "fail"], [STEP_ID], [])


def test_a_restorer_of_an_earlier_attempt_kills_no_tree(step, monkeypatch):
    def single_job(_):
        step.change(lambda record: record.begin_attempt(2, step.now, "n[2-3]", RequeueCause.NODE_FAILURE))
        raise slurm_client.refusal("list its jobs")

    monkeypatch.setattr(slurm_queue, "single_job", single_job)
    step.survey = StepSurvey()
    assert step.resume(SAVED) is None
    assert not restorer.end_old_trees.called


@pytest.mark.parametrize("is_served", [True, False])
def test_a_requeue_without_an_answer_is_not_the_owners_unless_the_job_runs_on(site, monkeypatch, is_served):
    monkeypatch.setattr(slurm_queue, "requeue", Mock(side_effect=slurm_client.refusal("requeue job 7")))
    wait_for_restore(site)
    assert not steering.requeues_for_disk_space(
        site.settings, site.documents, site.record, {"n2"}, has_waited=True
    )
    site.now += 5 if is_served else 600
    site.tracker.follow(site.job, site.record, ["0"])
    site.requeue(RequeueCause.OTHER)
    assert (site.begin() == RESUMES) is is_served


def test_a_lost_upload_is_counted_beside_the_saves_of_its_occasion(site):
    for outcome, cause in (("not-saved", "upload-lost"), ("saved", "preemption")):
        count_outcome(site.documents.store, CountedOutcome(STEP_ID, "1", outcome, cause, site.now))
    assert site.outcomes() == [("not-saved", "upload-lost"), ("saved", "preemption")]


def test_a_save_that_was_found_is_no_lost_upload(step, monkeypatch):
    monkeypatch.setattr(AllSnapshots, "_from_caches", lambda _, job, __: ResumeResult(job))
    monkeypatch.setattr(cached, "refuse_caches_of_other_versions", Mock())
    step.errors = [ABORTED] * 2
    step.resume(replace(SAVED, is_cached=True), ended_at=TAKEN - 5)
    assert step.older in step.tried
    assert ("not-saved", "upload-lost") not in step.outcomes()


def test_a_full_disk_leads_to_other_nodes_and_to_no_older_snapshot(step, monkeypatch):
    error = RestoreAbortedError(cause=f"n1: {os.strerror(errno.ENOSPC)}")
    error.full_nodes = ["n1"]
    step.errors = [error] * 100
    requeue = Mock(side_effect=lambda *_, has_waited: has_waited)
    monkeypatch.setattr(restorer, "requeues_for_disk_space", requeue)
    assert step.resume(SAVED).outcome != "anew"
    assert (set(step.tried), requeue.call_args.args[-1]) == ({step.newest}, {"n1"})


@pytest.mark.parametrize(("required", "excluded"), [("", "n2"), ("n2", "")])
def test_a_job_avoids_a_full_node_for_a_bounded_time(site, required, excluded):
    def requeues(has_waited):
        return steering.requeues_for_disk_space(
            site.settings, site.documents, site.record, {"n2"}, has_waited=has_waited
        )

    site.update(required=required)
    wait_for_restore(site)
    assert requeues(has_waited=False) is not bool(required)
    assert not required or requeues(has_waited=True)
    site.change(lambda record: setattr(record, "is_over", True))
    steering.SlurmSteerer(site.documents, print).steer(site.settings, [site.record])
    assert site.excluded == excluded
    site.now += 3601
    assert site.begin() == RESUMES
    assert not requeues(has_waited=True)


# -- a snapshot of a dying job ----------------------------------------------------------


def fail(step, monkeypatch, after):
    """Let the resumed step fail, and begin its next attempt."""
    monkeypatch.setattr(on_exit, "_has_lost_node", lambda *_: False)
    step.change(lambda record: setattr(record.steps[0], "would_have_restarted", True))
    step.now += after
    assert on_exit.must_withhold(step.task(state="restored"), 1 << 8)
    step.job = replace(step.job, state="RUNNING")
    step.change(lambda record: record.begin_attempt(step.job.attempt, step.now, "n[0-1]", RequeueCause.OTHER))


def test_a_job_that_fails_at_once_gets_the_snapshot_before_once(step, monkeypatch):
    step.resume(SAVED)
    fail(step, monkeypatch, after=2)
    monkeypatch.setattr(restorer, "restore", Mock(return_value=Mock(notes=[], redone_seconds=0)))
    monkeypatch.setattr("cw_snapshot.coordinator.recovery.resume.job.record_resume", Mock())
    start = step.run()
    assert (start.outcome, start.snapshot) == ("resumed", step.older)
    assert [outcome for outcome, _ in step.outcomes()] == ["resumed"]
    fail(step, monkeypatch, after=2)
    assert [saved.anew_cause for saved in step.record.ruled_out] == ["failed-repeating-work"]


def test_its_own_checkpoint_wins_over_that_snapshot(step, monkeypatch):
    step.resume(SAVED)
    fail(step, monkeypatch, after=2)
    start = step.run()
    assert (start.outcome, start.cause, step.tried[-1]) == ("anew", "failed-repeating-work", step.older)


def test_a_later_failure_is_not_the_snapshots(step, monkeypatch):
    step.resume(SAVED)
    fail(step, monkeypatch, after=120)
    assert not step.record.resumable


# -- old trees --------------------------------------------------------------------------


@pytest.mark.parametrize("cause", [RequeueCause.NODE_FAILURE, RequeueCause.OTHER])
def test_an_old_tree_is_killed_before_the_script_starts(site, monkeypatch, cause):
    ClusterJobStore.of(site.settings).save(ClusterJob(STEP_ID, 0, ["n1", "n2"], [], "1970-01-01T00:00:55Z"))
    clients = {"n1": Mock(), "n2": Mock()}
    cluster = MagicMock(nodes=clients)
    cluster.connect.return_value.__enter__.return_value = clients
    monkeypatch.setattr(old_trees, "Cluster", Mock(load=lambda _: cluster))
    monkeypatch.setattr(old_trees, "ask_each", lambda *_, **__: {"n1": {"trees": []}, "n2": {"trees": [1]}})
    monkeypatch.setattr(old_trees, "ask_all", Mock())
    jobs = ClusterJobStore.of(site.settings)
    monkeypatch.setattr(old_trees, "ClusterJobStore", Mock(of=lambda _: jobs))
    settings = replace(site.settings, cluster=site.settings.state_dir / "cluster.yaml")
    monkeypatch.setattr(on_begin, "end_old_trees", lambda _, steps: old_trees.end_old_trees(settings, steps))
    site.requeue(cause)
    assert site.begin("n[3-4]").startswith("start")
    assert (clients["n1"].end_call.called, clients["n2"].end_call.call_args.args[:2]) == (False, (STEP_ID, 1))


def test_a_restore_that_meets_an_old_tree_has_it_killed(step):
    step.errors = [ClusterJobRunsError(job=STEP_ID, nodes="n7")]
    assert step.resume(SAVED).outcome == "resumed"
    restorer.end_old_trees.assert_called_once()
