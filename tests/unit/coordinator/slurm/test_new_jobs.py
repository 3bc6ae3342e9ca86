"""`sbatch --snapshot-from`: a new job inherits an ended one's saved steps, and resumes them or fails."""

from __future__ import annotations

import random
from dataclasses import replace
from datetime import UTC, datetime
from unittest.mock import MagicMock, Mock

import pytest

from cw_snapshot.coordinator.cluster.slurm_steps import StepSurvey
from cw_snapshot.coordinator.config.open_repository import open_repository
from cw_snapshot.coordinator.operations.commits.record_copy import add_record_copy
from cw_snapshot.coordinator.operations.requests import TakeRequest
from cw_snapshot.coordinator.protocol.lifecycle.notice import SaveState, StopNotice
from cw_snapshot.coordinator.protocol.lifecycle.start import LastEnd
from cw_snapshot.coordinator.records.commands import digests_of
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore
from cw_snapshot.coordinator.records.names.parsing import SlurmName
from cw_snapshot.coordinator.records.names.resolver import resolve_slurm
from cw_snapshot.coordinator.records.names.selection import snapshot_of
from cw_snapshot.coordinator.records.slurm import step_variables
from cw_snapshot.coordinator.records.slurm.record_parts import (
    RequeueCause,
    SlurmInheritance,
    SlurmJobIdentity,
    StepSave,
)
from cw_snapshot.coordinator.records.slurm.sbatch_line import SbatchSubmission
from cw_snapshot.coordinator.records.slurm.step_matching import match_step
from cw_snapshot.coordinator.records.store_check import StoreChecker
from cw_snapshot.coordinator.schedulers import slurm_queue
from cw_snapshot.coordinator.schedulers.slurm_queue import JobPlace
from cw_snapshot.coordinator.slurm.node import on_begin, on_ended, on_over, on_request
from cw_snapshot.coordinator.slurm.rules.other_jobs import unrecorded_jobs
from cw_snapshot.coordinator.slurm.runner import expiry, unasked_starts
from cw_snapshot.coordinator.slurm.runner.adoption import new_step
from cw_snapshot.snapshot.runtimes.slurm_tasks import SlurmStepId
from cw_snapshot.storage.catalog.bad_marks import mark_bad
from cw_snapshot.storage.catalog.pins import pin
from cw_snapshot.storage.errors import SnapshotNotFoundError
from cw_snapshot.storage.format.commit import NodeManifest
from tests.support.requeued_step import RequeuedStep
from tests.support.saved_job import RESUMES, WEEK, SavedJob
from tests.support.slurm_records import RUNNING_JOB, STEP_ID

TRAIN = digests_of(["train"], [])
STARTS = "start-as 7 ,0, resuming snapshot "
FAILS = "finished 256 can't resume "


class Queue(SavedJob):
    """Job 7 with the snapshots `first` and `last`, and the jobs that are submitted to resume it."""

    def __init__(self, folder, monkeypatch):
        super().__init__(folder, monkeypatch)
        self.others = {}
        self.variables = {}
        self.told = []
        self.killed = []
        monkeypatch.setattr(slurm_queue, "single_job", self.job_of)
        monkeypatch.setattr(on_request, "environment_of", lambda _: self.variables)
        monkeypatch.setattr(on_over, "tell_job", lambda lines, _: self.told.extend(lines))
        monkeypatch.setattr(on_request, "Cluster", Mock())
        for module in (on_request, unasked_starts):
            monkeypatch.setattr(module, "end_script", lambda *call: not self.killed.append(call[-1]))
        self.first, self.last = self.snapshot(7, "first"), self.snapshot(7)

    def job_of(self, number):
        return self.job if number == 7 else self.others.get(number)

    def record_of(self, number):
        return self.documents.find(number, self.job_of(number).uid)

    def set(self, number, **fields):
        self.others[number] = replace(self.job_of(number), **fields)
        self.job = self.others.get(7, self.job)

    def snapshot(self, number, name=None):
        self.now += 100
        labels = {"slurm.unchanged": "yes", "slurm.job": str(number)}
        summary = {"cluster_job": {"owner": "uid:1000", "labels": labels}, "by_policy": True}
        add_record_copy(summary, TakeRequest(STEP_ID), self.settings)
        now = datetime.fromtimestamp(self.now, UTC)
        trees = [NodeManifest("n1", "0" * 64, 1)]
        return self.repository.commit(
            job=STEP_ID, incarnation=0, nodes=trees, summary=summary, now=now, name=name
        )

    def end(self, number, state="TIMEOUT"):
        self.now += 100
        self.set(number, state=state)
        self.tracker._close_attempt(self.record_of(number), None)
        self.tracker._end_departed([self.record_of(number)], {number: state})

    def submit(self, number, request, uid=1000, **variables):
        """Return the answer to the new job's script."""
        self.now += 10
        names = {"number": number, "name": str(number), "origin": f"{number} login1:77"}
        self.others[number] = replace(RUNNING_JOB, uid=uid, started=int(self.now), **names)
        self.variables = {"SLURM_CW_SNAPSHOT_FROM": request, **variables}
        return self.ask(number)

    def restart(self, number):
        self.now += 200
        moments = {"queued": int(self.now) - 120, "started": int(self.now)}
        self.set(number, state="RUNNING", attempt=self.job_of(number).attempt + 1, **moments)
        return self.ask(number)

    def caller(self, number, step="batch", rank=0, state="waiting"):
        task = self.task(rank, state)
        job = self.job_of(number)
        facts = replace(task.facts, restarts=job.attempt)
        peer = replace(task.peer, uid=job.uid)
        return replace(task, step=SlurmStepId(number, step), facts=facts, peer=peer)

    def ask(self, number, step="batch", rank=0):
        return on_begin.answer(self.caller(number, step, rank), 0)

    def match(self, number, step="0", digests=TRAIN, **variables):
        each = step_variables.digests_by_name(variables)
        record = self.record_of(number)
        return self.documents.change(
            record, lambda stored: match_step(stored, step, 2, digests, "new", each)
        ).starts[step]

    def resume(self, number, request):
        assert self.submit(number, request).startswith(STARTS)
        self.match(number)
        self.documents.change(self.record_of(number), lambda record: record.note_resumed("0"))

    def chosen(self, number):
        return self.record_of(number).unfinished[0].first_snapshot


@pytest.fixture
def site(tmp_path, monkeypatch):
    return Queue(tmp_path, monkeypatch)


@pytest.fixture
def ended(site):
    site.end(7)
    return site


# -- the request ------------------------------------------------------------------------


@pytest.mark.parametrize("request_", ["7", " 7 ", "7@", "7@latest", "7.0", STEP_ID, "7@{last}"])
def test_a_job_gets_the_last_snapshot(ended, request_):
    assert ended.submit(9, request_.format(last=ended.last.snapshot)).startswith(STARTS + ended.last.snapshot)
    assert ended.match(9).id == STEP_ID


@pytest.mark.parametrize("token", ["first", "{id}", "{prefix}"])
def test_a_job_gets_the_snapshot_that_it_names(ended, token):
    ended.submit(9, "7@" + token.format(id=ended.first.snapshot, prefix=ended.first.snapshot[:-4]))
    assert ended.chosen(9) == ended.first.snapshot


@pytest.mark.parametrize(
    ("request_", "why"),
    [
        ("7@other", "no such snapshot"),
        ("7@1970", "several"),
        ("job/x", "not JOB"),
        ("7@first", "marked as bad"),
    ],
)
def test_a_request_that_names_no_good_snapshot_fails(ended, request_, why):
    mark_bad(ended.repository, ended.first.ref)
    answer = ended.submit(9, request_)
    assert answer.startswith(FAILS) and why in answer
    assert ("not-resumed", "no-snapshot") in ended.outcomes()


def test_any_request_resumes_or_fails_with_one_line(ended):
    dice = random.Random(124)  # noqa: S311
    pieces = [
        "7",
        "@",
        "_",
        ".",
        "0",
        "first",
        "/",
        "..",
        "\n",
        "\x1b",
        "\udcff",
        "é",
        "$(x)",
        STEP_ID,
        "9" * 30,
    ]
    for number in range(10, 110):
        answer = ended.submit(number, "".join(dice.choices(pieces, k=dice.randint(1, 5))))
        assert answer.isprintable() and answer.startswith((STARTS, FAILS))


@pytest.mark.parametrize("has_ended", [False, True])
def test_another_users_job_is_refused_like_one_that_does_not_exist(site, has_ended):
    if has_ended:
        site.end(7)
    assert site.submit(9, "7", uid=1001) == site.submit(10, "3", uid=1001).replace("3", "7")
    assert not site.record_of(9).steps


def test_a_task_of_an_array_keeps_its_name(site):
    site.change(lambda record: setattr(record, "labels", {"slurm.job": "5_2"}))
    site.snapshot("5_2")
    assert on_over.answer(site.caller(7, state="started"), 256) == "pass"
    assert site.told[0].endswith("sbatch --snapshot-from=5_2 --array=2 SCRIPT")
    site.documents.repair_names()
    site.end(7)
    assert site.submit(9, "5_2").startswith("start-as 7,5,2 ,0, ")


# -- at most once (P10) -----------------------------------------------------------------


@pytest.mark.parametrize("state", ["RUNNING", "PENDING", "SUSPENDED", "REQUEUE_HOLD"])
def test_work_that_may_still_run_is_refused(site, state):
    site.set(7, state=state)
    assert f"job 7 has the same work and is {state}" in site.submit(9, "7")


def test_a_job_that_is_being_cancelled_is_waited_for(site):
    site.set(7, state="COMPLETING")
    assert site.submit(9, "7") == "wait"
    site.set(7, state="CANCELLED")
    assert site.ask(9).startswith(STARTS)


def test_only_one_new_job_has_the_work_at_a_time(ended):
    assert ended.submit(9, "7").startswith(STARTS)
    assert "job 9 has the same work" in ended.submit(10, "7@first")
    ended.end(9, "CANCELLED")
    assert ended.submit(11, "7").startswith(STARTS)
    for number, variables in ((9, ended.variables), (7, {})):
        ended.variables = variables
        assert "job 11 has taken over its work" in ended.restart(number)


def test_a_requeue_during_the_claim_keeps_the_work(ended, monkeypatch):
    states = iter(["TIMEOUT", "PENDING"])

    def job_of(number):
        return replace(ended.job, state=next(states, "RUNNING")) if number == 7 else ended.job_of(number)

    monkeypatch.setattr(slurm_queue, "single_job", job_of)
    assert "job 7 has the same work" in ended.submit(9, "7")
    ended.variables = {}
    assert "taken over" not in ended.restart(7)


def test_a_finished_job_that_its_successors_handler_requeues_does_not_run(site):
    site.change(lambda record: record.finish("0"))
    site.end(7, "COMPLETED")
    site.resume(9, "7@first")
    site.variables = {}
    assert "job 9 has taken over its work" in site.restart(7)


@pytest.mark.parametrize("has_ended", [False, True])
def test_a_chain_of_jobs_ends_with_the_one_that_has_finished(site, has_ended):
    site.change(lambda record: record.finish("0", has_other_ranks=True))
    site.end(7, "COMPLETED") if has_ended else site.set(7, state="COMPLETED")
    assert "job 7 has finished that work" in site.submit(9, "7")
    assert site.submit(10, "7@latest").startswith(STARTS)


def test_the_late_end_of_the_old_job_leaves_the_new_one_protected(site):
    site.change(lambda record: setattr(record, "labels", {"slurm.job": "7"}))
    jobs = ClusterJobStore.of(site.settings)
    jobs.save(ClusterJob(STEP_ID, 1, ["n1"], [], "1970-01-01T00:00:55Z", labels={"slurm.job": "9"}))
    site.end(7)
    assert not jobs.find(STEP_ID).stopped


# -- never from the top -----------------------------------------------------------------


def adopt(site, step, shell, of_step):
    """Record job 7's variables as the runner would, take it, and end it."""
    task = {"size": 2, "folder": "/", "command": ["train"], "variables": "", "dates": "", "began": 0}
    task["each_variable"] = step_variables.digests_by_name(of_step)
    if step == "batch":
        task["container"] = {"number": 1, **task}
    survey = StepSurvey([("n1", task)], shell_variables=step_variables.digests_by_name(shell))
    adopted = replace(new_step(site.job, step, survey, STEP_ID), adopted=60)
    site.change(lambda record: setattr(record, "steps", [adopted]))
    site.snapshot(7)
    site.end(7)
    return adopted


@pytest.mark.parametrize(
    ("shell", "of_step", "why"),
    [
        ("TERM=tmux NEW=1", "TERM=tmux NEW=1 SEED=1", ""),
        ("SEED=1 UNSET=1", "SEED=1", ""),
        ("", "SEED=2", "another value in $SEED"),
        ("", "SEED=1 ADDED=1", "another value in $ADDED"),
        ("", "", "fewer or other variables"),
        ("SEED=2", "SEED=2", "fewer or other variables"),
        ("GONE=1", "SEED=1", "fewer or other variables"),
        ("UNSET=1", "SEED=1 UNSET=1", "another value in $UNSET"),
    ],
)
def test_only_the_variables_that_the_script_sets_must_be_the_same(site, shell, of_step, why):
    def variables(text):
        return dict(word.split("=") for word in text.split())

    old = adopt(site, "0", variables("TERM=xterm GONE=1 UNSET=1"), variables("TERM=xterm GONE=1 SEED=1"))
    site.submit(9, "7", **variables(shell))
    start = site.match(9, digests=old.digests, **variables(of_step))
    assert start.outcome == ("anew" if why else "waiting") and why in start.why


@pytest.mark.parametrize("seed", ["1", "2"])
def test_a_script_that_starts_a_container_keeps_its_number_and_its_variables_count(site, monkeypatch, seed):
    adopt(site, "batch", {}, {"SEED": "1"})
    task = {"size": 2, "folder": "/", "command": ["train"], "variables": "", "each_variable": {}}
    monkeypatch.setattr(on_begin, "wrapped_task", lambda _: task)
    assert site.submit(9, "7") == "enter 1 7"
    task["each_variable"] = step_variables.digests_by_name({"SEED": seed})
    start = on_begin._check_container(site.caller(9), site.record_of(9)).starts["batch"]
    assert ("another value in $SEED" in start.why) == (seed == "2")


def test_a_step_that_differs_ends_the_script_and_a_requeue_tries_again(ended):
    ended.submit(9, "7")
    ended.match(9, digests=digests_of(["other"], []))
    assert on_request.refuse_step(ended.caller(9, "0", rank=1), ended.record_of(9), 60) == "wait"
    first = ended.caller(9, "0")
    first = replace(first, settings=Mock(cluster="file", state_dir=ended.settings.state_dir))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(type(first), "documents", ended.documents)
        assert on_request.refuse_step(first, ended.record_of(9), 60) == "wait"
    assert ["step 0 has another command" in line for line in ended.killed] == [True]
    assert ended.ask(9, "0", rank=1) == "finished 256"
    assert ended.outcomes() == [("ended-unfinished", "time-limit"), ("not-resumed", "changed")]
    ended.end(9, "FAILED")
    assert ended.restart(9).startswith(STARTS)


def test_the_runner_ends_a_job_whose_step_has_started_without_asking(ended):
    ended.submit(9, "7")
    unasked_starts.note_start(
        ended.documents, MagicMock(), ended.job_of(9), ended.record_of(9), "0", StepSurvey()
    )
    assert ["runs without protection" in line for line in ended.killed] == [True]
    assert ended.record_of(9).resumable


def test_a_script_that_never_reaches_the_step_fails(ended):
    ended.submit(9, "7")
    assert on_over.answer(ended.caller(9, state="started"), 0) == "finished 256"
    assert ["without resuming step 0" in line for line in ended.told] == [True]


def test_its_owners_requeue_resumes_it_until_its_work_is_done(ended):
    ended.resume(9, "7")
    assert ended.restart(9) == "start-as 7 ,0,"
    assert not ended.record_of(9).unfinished[0].would_have_restarted
    ended.match(9)
    ended.documents.change(ended.record_of(9), lambda record: record.finish("0"))
    assert "has no saved step left" in ended.restart(9)


def test_a_requeue_after_the_loss_of_its_record_keeps_its_own_progress(ended):
    ended.resume(9, "7@first")
    own = ended.snapshot(9)
    ended.documents.rewrite(9, lambda _: None)
    assert ended.restart(9).startswith(STARTS + own.snapshot)


@pytest.mark.parametrize("state", ["TIMEOUT", "PENDING"])
def test_a_successor_that_a_backup_lacks_gets_its_record_and_its_claim(ended, state):
    store = ended.documents.store
    StoreChecker(store).renew(lambda: None)
    ended.resume(9, "7")
    own = ended.snapshot(9)
    ended.set(9, state=state, attempt=int(state == "PENDING"))
    for key in ("slurm/jobs/9.json", *store.list("slurm/claims")):
        ended.documents.delete(key)
    for _ in range(2):
        ended.rebuild_all()
    assert len(ended.documents.named("9")) == 1
    if state == "PENDING":
        assert "job 9 has the same work" in ended.submit(10, "7@latest")
        ended.end(9)
    assert ended.submit(11, "9").startswith(STARTS + own.snapshot)


def test_a_job_whose_snapshots_its_successors_have_replaced_leads_to_those(ended):
    ended.resume(9, "7")
    ended.snapshot(9)
    repository = open_repository(ended.settings)
    for commit in ended.first, ended.last:
        repository.backend.delete(commit.ref.name)
    with pytest.raises(SnapshotNotFoundError) as caught:
        snapshot_of(resolve_slurm(SlurmName(7), ended.documents), repository)
    assert f"`cw-snapshot list {STEP_ID}`" in caught.value.fix


# -- going back -------------------------------------------------------------------------


def test_a_job_that_has_gone_back_hands_on_its_own_branch_and_its_own_end(ended):
    ended.resume(9, "7@first")
    ended.end(9)
    worked_until = ended.now
    ended.submit(10, "9")
    assert ended.chosen(10) == ended.first.snapshot
    ended.end(10, "FAILED")  # it has resumed nothing, so the owner's edits meanwhile are still excused
    ended.submit(11, "7")
    assert ended.chosen(11) == ended.last.snapshot
    assert ended.record_of(11).unfinished[0].wait.ended_by == worked_until


def test_the_old_number_alone_does_not_discard_a_later_jobs_work(ended):
    ended.resume(9, "7")
    ended.snapshot(9)
    assert "job 9 has the same work" in ended.submit(10, "7")
    ended.end(9)
    assert "job 9 has resumed job 7, and has newer snapshots" in ended.submit(11, "7")
    assert ended.submit(12, "7@latest").startswith(STARTS + ended.last.snapshot)


def test_neither_later_snapshots_nor_later_checkpoints_win(tmp_path, monkeypatch):
    step = RequeuedStep(tmp_path, monkeypatch)

    def go_back(record):
        record.inherited = SlurmInheritance("6@first", "", SlurmJobIdentity(6, "6", ""), [], 0, "=")
        record.steps[0].first_snapshot = step.older
        record.steps[0].inherited_until = 900

    step.change(go_back)
    assert step.resume(LastEnd()).outcome == "resumed"
    assert step.tried == [step.older]


def test_the_jobs_of_the_same_work_are_no_other_writers_in_its_folder(ended):
    ended.submit(8, "7@typo")
    ended.end(8, "FAILED")
    ended.submit(9, "7")
    places = [JobPlace(number, f"/home/ada/{number}", ended.now) for number in (6, 7, 8)]
    assert unrecorded_jobs(ended.documents, ended.record_of(9), places, 0) == {"/home/ada/6": 6}


# -- expiry -----------------------------------------------------------------------------


def test_nothing_expires_under_a_job_that_runs_from_it(ended):
    ended.resume(9, "7@first")
    assert (ended.expire(2 * WEEK), expiry.ended_jobs(ended.documents)) == ([], {})
    ended.now += 2 * WEEK
    ended.snapshot(9)
    ended.end(9)
    assert ended.expire(WEEK - 10) == []
    assert len(ended.expire(WEEK + 10)) == 3
    ended.expire(WEEK + 10)
    assert not list(ended.documents.ended()) and not ended.documents.store.list("slurm/claims")


def test_a_pin_keeps_a_snapshot_and_all_that_its_resume_needs(ended):
    pin(ended.repository, ended.first.ref)
    assert ended.expire(2 * WEEK) == [ended.last.snapshot]
    assert ended.submit(9, "7").startswith(STARTS + ended.first.snapshot)


# -- an unfinished end ------------------------------------------------------------------


@pytest.mark.parametrize(
    ("fate", "status", "lines"),
    [({}, 256, 1), ({}, 0, 0), ({"attempt": 1}, 256, 0), ({"preempted": 1000}, 256, 0)],
    ids=["it fails", "it succeeds", "it is requeued", "it is preempted"],
)
def test_a_job_that_ends_unfinished_is_told_how_to_go_on(site, fate, status, lines):
    site.change(lambda record: setattr(record, "script", "/home/ada/job.sh"))
    script = site.caller(7, state="started")
    site.set(7, **fate)
    site.now += 300
    assert on_over.answer(script, status) == "pass"
    line = (
        "the job has ended unfinished. Its last snapshot is 5 min old, and expires on 1970-01-08 at 00:25 "
        "UTC unless it is pinned. To resume it: sbatch --snapshot-from=7 /home/ada/job.sh"
    )
    assert site.told == [line] * lines


def test_the_jobs_output_gets_its_options_and_nothing_gets_its_arguments(site, monkeypatch, caplog):
    caplog.set_level("DEBUG")
    for module in (on_over, on_begin):
        monkeypatch.setattr(
            module, "submission_of", lambda _: SbatchSubmission("/home", ["-N2"], ["a b", "secret"])
        )
    on_over.answer(site.caller(7, state="started"), 256)
    assert site.told[0].endswith(": cd /home && sbatch --snapshot-from=7 -N2 'a b' ARGUMENTS")
    assert site.restart(7).endswith(f"; cd /home && sbatch --snapshot-from={STEP_ID} -N2 'a b' ARGUMENTS")
    assert "starting from the top" in caplog.text and "secret" not in caplog.text + str(site.record)


@pytest.mark.parametrize("continues", [False, True])
def test_a_job_that_cant_requeue_itself_is_told_how_to_go_on_although_it_succeeds(ended, continues):
    def save_at_limit(record):
        saved = SaveState(StopNotice(1, 2)).durable(is_stopped=False)
        record.saves["0"] = StepSave(saved, "", "time-limit")
        record.warned_at = 1
        record.continues = continues

    ended.resume(9, "7")
    ended.documents.change(ended.record_of(9), save_at_limit)
    assert on_over.answer(ended.caller(9, state="started"), 0) == "pass"
    commands = [line.rpartition(": ")[2] for line in ended.told]
    assert commands == ["sbatch --snapshot-from=9 --snapshot=continue SCRIPT"] * (not continues)


def test_the_line_comes_once_at_the_signal_of_a_time_limit(site):
    pin(site.repository, site.last.ref)
    site.set(7, state="COMPLETING")
    on_over.note_signal(site.caller(7, state="started"))
    assert ["does not expire" in line for line in site.told] == [True]
    on_over.answer(site.caller(7, state="terminating"), 15)
    assert len(site.told) == 1


def test_a_failed_step_stays_unfinished_although_its_script_goes_on_and_succeeds(site):
    on_ended.record_end(site.caller(7, "0", rank=1, state="started"), 256, by_itself=True)
    site.change(lambda record: record.end_step(STEP_ID, "finished"))
    on_over.answer(site.caller(7, state="started"), 0)
    site.end(7, "COMPLETED")
    assert (len(site.told), site.outcomes()) == (1, [("ended-unfinished", "own-end")])
    assert "starting from the top" in site.restart(7)


@pytest.mark.parametrize("by_runner", [False, True])
@pytest.mark.parametrize("is_drained", [False, True])
def test_the_requeue_of_an_ended_job_resumes_it_on_a_drained_node_and_else_says_why(
    site, by_runner, is_drained
):
    site.down = {"n1"} if is_drained else set()
    site.end(7, "FAILED")
    StoreChecker(site.documents.store).renew(lambda: None)
    site.update(state="RUNNING", attempt=1, queued=int(site.now), started=int(site.now) + 20)
    if by_runner:
        site.tracker.follow(site.job, None, [])
    answer = site.ask(7)
    assert (
        answer == RESUMES
        if is_drained
        else answer.endswith(f"scancel 7; sbatch --snapshot-from={STEP_ID} SCRIPT")
    )
    assert not is_drained or site.record.resumable[0].end_cause is RequeueCause.NODE_FAILURE
    assert not list(site.documents.ended())
