"""The facts from which a Slurm job's verdict follows, and steps that talk to each other."""

from __future__ import annotations

import html
import os
from contextlib import nullcontext
from dataclasses import replace
from unittest import mock

import pytest

from cw_snapshot.cli.status_page.page import render
from cw_snapshot.cli.status_page.terminal import print_overview
from cw_snapshot.coordinator.admin.status import owners_jobs
from cw_snapshot.coordinator.admin.status.outages import NodeOverview
from cw_snapshot.coordinator.admin.status.overview import StatusOverview
from cw_snapshot.coordinator.admin.status.risk import JobOverview, Risk, RiskLevel
from cw_snapshot.coordinator.cluster.slurm_steps import StepLinks, StepSurvey
from cw_snapshot.coordinator.policy.config.model import PolicyDocument
from cw_snapshot.coordinator.policy.fleet.metrics import fleet_families
from cw_snapshot.coordinator.policy.jobs.changing_files import ChangingFiles
from cw_snapshot.coordinator.policy.jobs.state import JobStats
from cw_snapshot.coordinator.policy.tasks import refusal_in
from cw_snapshot.coordinator.protocol.lifecycle.notice import SaveCost, SaveStage, SaveState, StopNotice
from cw_snapshot.coordinator.protocol.lifecycle.protection import NoticeTerms, TakeStatus
from cw_snapshot.coordinator.records.outcome_log import CountedOutcome
from cw_snapshot.coordinator.records.slurm.fleet_rules import FleetDocument, FleetRule
from cw_snapshot.coordinator.records.slurm.record_parts import StepSave
from cw_snapshot.coordinator.records.unprotected import CANNOT_READ, UnprotectedReason
from cw_snapshot.coordinator.schedulers import slurm_preemption, slurm_queue, slurm_waiting
from cw_snapshot.coordinator.slurm.node import private_tmp, saver
from cw_snapshot.coordinator.slurm.node.on_exit import awaits_requeue
from cw_snapshot.coordinator.slurm.node.on_term import may_be_saved
from cw_snapshot.coordinator.slurm.rules import connected_steps
from cw_snapshot.coordinator.slurm.rules.connected_steps import stop_protecting
from cw_snapshot.coordinator.slurm.rules.terms import NoticeTermsReader
from cw_snapshot.coordinator.slurm.rules.view import JobSnapshotStatus, SlurmFacts, view_of
from cw_snapshot.coordinator.slurm.runner import adoption, reviews
from cw_snapshot.coordinator.slurm.runner.adoption import SelectedJob
from cw_snapshot.coordinator.slurm.runner.publishing import fleet_of
from tests.support.slurm_records import RUNNING_JOB, STEP_ID, RecordedJob

RULE = FleetRule("all", "protect", ["*"], ["*"], ["*"], gpu=False, wait_seconds=60)
FLEET = FleetDocument([RULE])
TAKEN = JobSnapshotStatus(TakeStatus(STEP_ID, True, cost=SaveCost(40)), "7", "uid:1000", nodes=["n1", "n2"])


@pytest.fixture
def recorded(tmp_path, monkeypatch):
    recorded = RecordedJob(tmp_path, monkeypatch)
    recorded.job = RUNNING_JOB
    return recorded


def view(recorded, taken=(TAKEN,), silent=frozenset(), **facts):
    return view_of(
        SlurmFacts([recorded.job], FLEET, {7: recorded.record}, **facts), taken, recorded.now, silent
    )


def code(recorded, *arguments, **facts):
    return view(recorded, *arguments, **facts).jobs[0].code


def add_step(recorded, number):
    step = replace(recorded.record.steps[0], id=f"step-{number}", step=number)
    recorded.change(lambda stored: stored.add_step(step))


def test_a_node_counts_until_the_job_has_left_it(recorded):
    moved = replace(TAKEN, nodes=["n1", "n3"])
    assert [code(recorded, taken, {"n2"}) for taken in ([TAKEN], [moved], [])] == ["no-agent", "", "no-agent"]
    faults = {"n2": UnprotectedReason(CANNOT_READ, "no key")}
    assert [code(recorded, [taken], node_faults=faults) for taken in (TAKEN, moved)] == [CANNOT_READ, ""]


def test_another_users_label_protects_no_job(recorded):
    assert code(recorded, [replace(TAKEN, owner="uid:1001")]) == "too-young"


def test_a_step_that_nobody_takes_yet_counts(recorded):
    add_step(recorded, "1")
    assert code(recorded) == "too-young"


def test_a_job_loses_its_protection_when_its_owner_forbids_the_requeue(recorded):
    recorded.job = replace(recorded.job, may_requeue=False)
    assert code(recorded) == "no-requeue"


def test_a_snapshot_protects_only_within_its_interval(recorded):
    stats = JobStats(newest="s", newest_at=1000, schedule={"every": 600.0})
    taken = [replace(TAKEN, takes=stats.take_status(STEP_ID))]
    recorded.now = 1650
    assert code(recorded, taken) == ""
    recorded.now = 1670
    assert code(recorded, taken) == "overdue"


def test_the_view_and_the_metrics_name_the_grace_that_a_handler_needs(recorded):
    def gauges():
        families = fleet_families(view(recorded, terms={7: NoticeTerms(60)}))
        return [family.samples[0].value for family in families[2:]]

    assert gauges() == [1, 0, 1, 100, 0]
    (jobs,) = view(recorded, terms={7: NoticeTerms(60)}).short_of_grace
    assert jobs[0].short_grace_text.endswith("it has a grace time of 60 s, and needs 100 s")
    recorded.change(lambda stored: setattr(stored.steps[0], "has_handler", False))
    assert gauges() == [1, 1, 0, 0, 0]


def test_the_terminal_and_the_page_name_the_grace_and_the_setbacks(recorded, capsys):
    setback = CountedOutcome("slurm-site-6.0", "", "not-saved", "take-failed", 0, "the bucket is <full>")
    fleet = view(recorded, terms={7: NoticeTerms(60)})
    overview = StatusOverview("admin", "", 9, True, [], [], fleet=fleet, setbacks=[setback])
    print_overview(overview)
    for text in (capsys.readouterr().out, html.unescape(render(overview).decode())):
        assert "it has a grace time of 60 s, and needs 100 s" in text
        assert "not saved at 1970-01-01 00:00:00 UTC (take-failed): the bucket is <full>" in text


def test_each_view_names_a_changing_file_and_the_way_out(recorded, capsys):
    stats = JobStats(newest="s", changing_files=ChangingFiles().after_take({"change": "/out/rows.csv"}))
    fleet = view(recorded, [replace(TAKEN, takes=stats.take_status(STEP_ID))])
    overview = StatusOverview("admin", "", 9, True, [], [], fleet=fleet)
    print_overview(overview)
    for text in (capsys.readouterr().out, render(overview).decode(), str(fleet.to_json())):
        assert "/out/rows.csv" in text and "CW_HARMLESS_FILES" in text
    jobs = {sample.labels["state"]: sample.value for sample in fleet_families(fleet)[0].samples}
    assert jobs == {"protected": 0, "changing-files": 1}


def test_a_take_says_why_its_snapshot_would_be_refused():
    def finding(code):
        return {"code": code, "severity": "warning", "what": code}

    assert refusal_in({"findings": [finding("database")], "node_facts": {"n1": {}}}) == ""
    assert refusal_in({"findings": [finding("not-restorable")]}) == "not-restorable"
    assert "/out could not be listed" in refusal_in({"file_forecast": {"unlisted": "/out"}})
    assert "only n1 has" in refusal_in({"node_facts": {"n1": {"needs_node": "/tmp/data"}}})


@pytest.mark.parametrize(("preempt_type", "asked"), [("partition_prio", [0, 1]), ("qos", [0, 1, 2])])
def test_slurm_is_asked_once_for_a_partition_or_qos(monkeypatch, preempt_type, asked):
    jobs = [replace(RUNNING_JOB, number=number, partition=f"p{number % 2}") for number in range(600)]
    monkeypatch.setattr(slurm_queue, "configuration", lambda: {"PreemptType": f"preempt/{preempt_type}"})
    monkeypatch.setattr(slurm_queue, "rows", lambda *_: [[str(n), f"q{n % 3}"] for n in range(600)])
    terms_of = mock.Mock(side_effect=lambda job: None if job.number == 1 else NoticeTerms(30, restarts=False))
    monkeypatch.setattr(slurm_preemption, "terms_of", terms_of)
    reader = NoticeTermsReader()
    reader.read(jobs)
    terms = reader.read(jobs)
    assert [call.args[0].number for call in terms_of.call_args_list] == asked
    assert (terms[6], terms.get(7)) == (NoticeTerms(30, restarts=False), None)


def test_a_user_is_told_only_of_their_own_jobs(recorded, monkeypatch):
    uid = os.getuid()
    queue = [replace(RUNNING_JOB, uid=uid + 1), replace(RUNNING_JOB, number=8, name="8", uid=uid)]
    monkeypatch.setattr(slurm_queue, "active_jobs", lambda *_: queue)
    others_held = slurm_waiting.QueueEntry(7, "7", 1000, "ada", "PENDING", "JobHeldAdmin", 1, is_held=True)
    monkeypatch.setattr(slurm_waiting, "queue_entries", lambda *_: {7: others_held} if uid != 1000 else {})
    monkeypatch.setattr(owners_jobs, "open_store", lambda _: recorded.documents.store)
    settings = replace(recorded.settings, cluster=recorded.settings.state_dir / "cluster")
    overview = owners_jobs.overview_of_user(settings, uid)
    assert ([job.id for job in overview.fleet.jobs], overview.fleet.waiting) == (["8"], [])


# -- steps that talk ------------------------------------------------------------------------------


class Review:
    """Reviews the recorded job, whose steps have the connections in `held`."""

    def __init__(self, recorded, monkeypatch):
        self.recorded = recorded
        self.held = {}
        self.asked = []
        self.jobs = mock.Mock()
        self.reviewer = reviews.StepReviewer(recorded.documents, self.jobs, print)
        task = {"rank": 0, "size": 1, "has_handler": False, "folder": "/", "each_variable": {}}
        task["command"] = ["train", "--seed", "17"]
        self.task = task
        self.script = "srun train --seed 17"
        monkeypatch.setattr(reviews, "script_of", lambda _: self.script)
        monkeypatch.setattr(reviews.runtime, "monotonic", lambda: recorded.now)
        monkeypatch.setattr(
            reviews, "survey_steps", lambda _, steps: dict.fromkeys(steps, StepSurvey([("n1", task)]))
        )
        monkeypatch.setattr(reviews, "links_of_steps", self._connections)

    def _connections(self, _cluster, steps):
        self.asked += steps
        return {name: StepLinks(self.held.get(name, set())) for name in steps}

    def selected(self):
        return SelectedJob(self.recorded.job, RULE, self.recorded.record, ["0", "1"])

    def run(self, after=400):
        self.recorded.now += after
        self.reviewer.review([self.selected()], None)


@pytest.fixture
def review(recorded, monkeypatch):
    return Review(recorded, monkeypatch)


def test_a_step_that_talks_to_another_is_given_up_to_join_it(recorded, review):
    add_step(recorded, "1")
    review.held = {"7.0": {"to-s3"}, "7.1": {"to-wandb"}}
    review.run()
    assert [step.has_handler for step in recorded.record.running] == [False, False]

    review.held = {"7.0": {"to-s3", "between"}, "7.1": {"between"}}
    review.run()
    record = recorded.record
    assert ([step.step for step in record.running], record.joins) == (["0"], {"1": STEP_ID})
    assert (code(recorded), may_be_saved(recorded.job, record, "1")) == ("too-young", True)


def test_slurm_is_asked_once_for_a_script_however_many_steps_it_starts(recorded, review, monkeypatch):
    monkeypatch.setattr(reviews, "script_of", script_of := mock.Mock(return_value=review.script))
    review.run()
    add_step(recorded, "1")
    review.run()
    assert script_of.call_count == 1


def test_a_job_that_would_start_from_the_top_is_not_called_protected_but_keeps_its_saves(recorded, review):
    review.run()
    assert code(recorded) == ""
    review.script = "srun train --seed $RANDOM"
    review.reviewer = reviews.StepReviewer(recorded.documents, review.jobs, print)
    review.run()
    (job,) = view(recorded).jobs
    assert (job.code, job.saved_at_notice) == ("changing-command", False)
    assert "$RANDOM" in job.evidence
    assert recorded.record.running
    assert may_be_saved(recorded.job, recorded.record, "0")


def test_only_a_lasting_connection_of_the_script_counts(recorded, review):
    for connection in ("first", "second"):
        review.held = {"7.0": {connection}, "7.batch": {connection}}
        review.run()
    assert recorded.record.running
    assert "7.0" not in review.asked, "a single step may have millions of connections"
    review.run()
    record = recorded.record
    assert (record.unfinished, review.jobs.mark_stopped.call_count) == ([], 1)
    assert (code(recorded), code(recorded, [])) == ("steps-talk", "steps-talk")
    assert not may_be_saved(recorded.job, record, "0")
    assert "steps 0 and batch" in adoption._why_unprotected(review.selected(), "2", StepSurvey()).evidence


def test_reviews_become_rare_until_a_step_starts(recorded, review):
    for _ in range(720):
        review.run(after=5)
    assert 15 < len(review.asked) < 20
    add_step(recorded, "1")
    review.run(after=1)
    assert review.asked[-1] == "7.1"


def test_a_job_with_a_saved_step_is_not_given_up(recorded, review):
    saved = StepSave(SaveState(StopNotice(0, 1), SaveStage.STOPPED), "all", "preemption")
    recorded.change(lambda stored: stored.saves.update({"0": saved}))
    stop_protecting(recorded.documents, review.jobs, recorded.record, "steps 0 and 1")
    assert recorded.record.running
    review.jobs.mark_stopped.assert_not_called()


@pytest.mark.parametrize("talks", [True, False])
def test_the_saver_finds_talk_that_the_runner_has_missed(recorded, monkeypatch, talks):
    add_step(recorded, "1")
    recorded.change(lambda stored: setattr(stored, "save", "saving"))
    asked = StepSave(SaveState(StopNotice(1000, 1100)), "all", "preemption")
    recorded.change(lambda stored: stored.saves.update({"0": asked}))
    monkeypatch.setattr(saver, "Cluster", mock.Mock())
    monkeypatch.setattr(saver, "ClusterJobStore", mock.MagicMock())
    monkeypatch.setattr(saver, "cluster_documents", lambda settings: settings.state_dir)
    monkeypatch.setattr(saver.StepSaver, "_survey", lambda _: StepSurvey())
    links = {"7.0": StepLinks({"a"}), "7.1": StepLinks({"a" if talks else "b"})}
    monkeypatch.setattr(connected_steps, "links_of_steps", lambda *_: links)
    monkeypatch.setattr(saver, "save_unchanged_job", mock.Mock(side_effect=InterruptedError))
    settings = replace(recorded.settings, cluster=recorded.settings.state_dir / "cluster")
    record = recorded.record
    job = replace(recorded.job, preempted=1000)
    with nullcontext() if talks else pytest.raises(InterruptedError):
        saver.StepSaver(settings, recorded.documents, record, record.steps[0], job).save()
    assert recorded.outcomes() == [("not-saved", "unprotected")] * talks
    assert awaits_requeue(recorded.record, "0", recorded.now) is not talks


def test_the_saver_waits_for_a_silent_agent_no_longer_than_a_short_notice(recorded, monkeypatch):
    def sleep(seconds):
        recorded.now += seconds

    notice = StopNotice(recorded.now, recorded.now + 2, has_handler=True)
    asked = StepSave(SaveState(notice), "all", "preemption")
    recorded.change(lambda stored: stored.saves.update({"0": asked}))
    monkeypatch.setattr(saver, "Cluster", mock.Mock())
    monkeypatch.setattr(saver, "ClusterJobStore", mock.MagicMock())
    monkeypatch.setattr(saver, "runtime", mock.Mock(sleep=sleep))
    saver.runtime.time = saver.runtime.monotonic = lambda: recorded.now
    silent = mock.Mock(silent=["n2"], tasks=[], why_silent="the agent of n2 does not answer")
    monkeypatch.setattr(saver.StepSaver, "_survey", lambda _: silent)
    settings = replace(recorded.settings, cluster=recorded.settings.state_dir / "cluster")
    record = recorded.record
    saver.StepSaver(settings, recorded.documents, record, record.steps[0], recorded.job).save()
    assert recorded.outcomes() == [("not-saved", "take-failed")]
    assert notice.holds_until <= recorded.now < notice.deadline


def test_a_silent_node_comes_with_its_cost_and_the_command_that_sets_it_down(recorded):
    facts = SlurmFacts([recorded.job], replace(FLEET, slurmd_timeout=300), {7: recorded.record})
    (job,) = view_of(facts, [TAKEN], recorded.now, {"n2", "n9"}).jobs
    assert "SlurmdTimeout (300 s)" in job.fix
    assert job.fix.endswith("scontrol update NodeName=n2 State=DOWN Reason=off")


@pytest.mark.parametrize(
    ("uses_tmp", "kill_wait", "is_saved"), [(True, 30, False), (True, 60, True), (False, 30, True)]
)
def test_no_save_is_promised_or_tried_that_would_outlast_the_jobs_tmp(
    recorded, review, uses_tmp, kill_wait, is_saved
):
    configuration = {
        "JobContainerType": "job_container/tmpfs",
        "SLURM_VERSION": "24.11.1",
        "KillWait": str(kill_wait),
    }
    recorded.documents.publish(fleet_of(PolicyDocument.model_construct(policies=[]), "", configuration))
    review.task["uses_tmp"] = uses_tmp
    review.run()
    (job,) = view(recorded, terms={7: slurm_preemption._terms("240", "REQUEUE", configuration)}).jobs
    assert (job.code, job.saved_at_notice) == ("", is_saved)
    assert ("KillWait is 50 s" in job.short_grace_text) != is_saved
    cancelled = {7: slurm_preemption._terms("240", "CANCEL", configuration)}
    assert code(recorded, terms=cancelled) == ("" if is_saved else "short-notice")

    job = replace(recorded.job, preempted=1)
    step_saver = mock.Mock(_step=recorded.record.steps[0], _job=job, _documents=recorded.documents)
    assert saver.StepSaver._tmp_seconds(step_saver, StepSurvey()) == (kill_wait if uses_tmp else None)


def test_only_a_jobs_own_files_in_a_private_tmp_count(tmp_path, monkeypatch):
    assert not private_tmp.has_private_files(os.getpid())
    monkeypatch.setattr(private_tmp.procfs, "PROC", tmp_path)
    (tmp_path / "1/root/tmp/spmix_appdir_1000_7.0").mkdir(parents=True)
    assert not private_tmp.has_private_files(1)
    (tmp_path / "1/root/tmp/pymp-1").mkdir()
    assert private_tmp.has_private_files(1)


def test_the_status_names_all_jobs_of_a_node_and_the_number_of_a_resumed_one(capsys):
    jobs = [
        JobOverview("slurm-test-5.0", "running", nodes=["n1"], slurm_job="13"),
        JobOverview("slurm-test-6.0", "running", nodes=["n1"], slurm_job="6"),
    ]
    node = NodeOverview("n1", jobs=[job.id for job in jobs], slurm_jobs=["4", "6", "13"])
    risks = [Risk(job, RiskLevel.SAFE, []) for job in jobs]
    print_overview(StatusOverview("admin1", "", 0, True, risks, [], nodes=[node]))
    output = capsys.readouterr().out
    assert "job slurm-test-5.0, slurm-test-6.0; Slurm job 4\n" in output
    assert "slurm-test-5.0  running as 13" in output
    assert "as 6" not in output
