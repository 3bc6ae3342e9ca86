"""A save at a notice, with a stand-in for the take."""

import time
from dataclasses import replace
from datetime import timedelta
from types import SimpleNamespace

import msgspec
import pytest

from cw_snapshot.coordinator.cluster.agents import NodeUnreachableError
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.operations.requests import SaveTarget
from cw_snapshot.coordinator.protocol.barrier import Phase
from cw_snapshot.coordinator.protocol.lifecycle import notice
from cw_snapshot.coordinator.protocol.lifecycle.competing import SaveProgress
from cw_snapshot.coordinator.protocol.lifecycle.notice import SaveCost, SaveStage, SaveState, StopNotice
from cw_snapshot.coordinator.protocol.lifecycle.outcomes import OutcomeCause
from cw_snapshot.coordinator.records import outcome_log
from cw_snapshot.coordinator.records.directory import BusyError
from cw_snapshot.coordinator.records.operations.recording import operation
from cw_snapshot.coordinator.records.store.opening import open_store
from cw_snapshot.coordinator.recovery.saving import deadline, retries, unchanged_job
from cw_snapshot.coordinator.recovery.saving.unchanged_job import SaveOrder, save_unchanged_job
from cw_snapshot.errors import CwError, ExitCode


class FullRepositoryError(CwError):
    """The repository is full."""

    code = "test-full"
    exit_code = ExitCode.LOST


class Job:
    """Both the scheduler's side and the engine. `events` lists what has happened to the job."""

    def __init__(self, settings):
        self.settings = settings
        self.events = []
        self.upload = lambda progress: None

    def change_save(self, edit):
        self.state = edit(self.state)
        return self.state

    def await_signal(self):
        self.events.append(f"signal, {self.state.stage}")

    def take(self, request, _executor, _repository, progress):
        self.events.append("pause")
        self.target = request.save_target
        self.upload(progress)
        report = SimpleNamespace(awaits_upload=request.save_target is not SaveTarget.REPOSITORY)
        if request.before_release:
            request.before_release(report)
        self.events.append("release" if request.before_release else "kill")
        return report

    def save(self, grace, *, has_handler=False, **changes):
        self.state = SaveState(StopNotice(time.time(), time.time() + grace, has_handler))
        order = replace(SaveOrder("job", self.state, SaveCost(), work=1), **changes)
        result = save_unchanged_job(order, self, self.settings, print)
        assert result.state == self.state
        return result.state


@pytest.fixture
def job(tmp_path, monkeypatch):
    made = Job(Settings(tmp_path))
    monkeypatch.setattr(unchanged_job, "take", made.take)
    monkeypatch.setattr(unchanged_job, "with_gpus_of_job", lambda request, _: request)
    monkeypatch.setattr(unchanged_job, "executor_for", lambda *_: None)
    monkeypatch.setattr(unchanged_job, "open_repository", lambda _: None)
    monkeypatch.setattr(retries, "_NEXT_TRY", retries._WHILE_BUSY / 10)
    monkeypatch.setattr(deadline, "_REPORT_SECONDS", 0.1)
    return made


def test_a_job_without_a_handler_is_killed_once_it_is_saved(job):
    assert job.save(60).stage is SaveStage.STOPPED
    assert job.events == ["pause", "kill"]


def test_a_handler_gets_its_signal_after_the_snapshot_and_before_it_runs_on(job):
    assert job.save(60, has_handler=True).stage is SaveStage.SIGNALLED
    assert job.events == ["pause", "signal, signalled", "release"]


def test_a_job_whose_exit_cannot_be_withheld_gets_no_signal(job):
    assert job.save(60, has_handler=True, can_signal=False).stage is SaveStage.STOPPED


def test_a_save_that_cannot_fit_pauses_nothing(job):
    assert job.save(60, has_handler=True, cost=SaveCost(40)).cause == OutcomeCause.SHORT_NOTICE
    assert job.events == []


def test_without_an_earlier_take_the_prediction_counts(job, monkeypatch):
    plan = SimpleNamespace(durable_seconds=70, pause_seconds=1)
    monkeypatch.setattr(unchanged_job, "plan_take", lambda *_, **__: plan)
    assert job.save(60, cost=None).cause == OutcomeCause.SHORT_NOTICE


@pytest.mark.parametrize("was_save", [False, True])
def test_a_take_that_no_runner_has_reported_yet_counts(job, monkeypatch, was_save):
    plan = SimpleNamespace(durable_seconds=1, pause_seconds=1)
    monkeypatch.setattr(unchanged_job, "plan_take", lambda *_, **__: plan)
    with operation(job.settings, "take", "job", {"options": {"stop": was_save}}) as take:
        take.result = {"durable_seconds": 70}
    assert job.save(60, cost=None).is_saved == was_save


@pytest.mark.parametrize("has_handler", [False, True])
@pytest.mark.parametrize(
    ("cache_size", "nodes_stay", "prefers_caches", "target"),
    [
        (1, True, False, SaveTarget.OWN_CACHES),
        (1, False, True, SaveTarget.OTHER_CACHES),
        (1, False, False, SaveTarget.REPOSITORY),
        (0, True, True, SaveTarget.REPOSITORY),
    ],
)
def test_a_save_stays_only_in_caches_that_outlive_the_job(
    job, has_handler, cache_size, nodes_stay, prefers_caches, target
):
    job.settings = replace(job.settings, cache_size=cache_size)
    cost = SaveCost(prefers_caches=prefers_caches)
    state = job.save(60, has_handler=has_handler, nodes_stay=nodes_stay, cost=cost)
    assert (job.target, state.is_cached) == (target, target is not SaveTarget.REPOSITORY)


def test_a_slow_repository_does_not_count_in_the_prediction_of_a_cached_save(job, monkeypatch):
    job.settings = replace(job.settings, cache_size=1)
    plan = SimpleNamespace(durable_seconds=240, pause_seconds=1, most_read_bytes=100 << 20)
    monkeypatch.setattr(unchanged_job, "plan_take", lambda *_, **__: plan)
    assert job.save(60, cost=None, nodes_stay=True).is_saved
    plan.most_read_bytes = 100 << 40
    assert job.save(60, cost=None, nodes_stay=True).cause == OutcomeCause.SHORT_NOTICE


def test_a_late_take_is_interrupted(job):
    job.upload = lambda _: time.sleep(60)
    assert job.save(3, has_handler=True).cause == OutcomeCause.LATE
    assert job.events == ["pause"]


def test_a_take_that_fails_is_tried_three_times(job):
    def fail(_):
        raise FullRepositoryError()

    job.upload = fail
    state = job.save(60)
    assert (state.cause, state.evidence) == (OutcomeCause.TAKE_FAILED, "The repository is full.")
    assert job.events == ["pause"] * 3


@pytest.mark.parametrize("fails_in", [None, "preflight", Phase.PAGES])
def test_a_save_records_when_the_job_was_last_seen_without_its_signal(job, fails_in):
    """A take that fails before its pages may have refused a job that had its signal already."""

    def upload(progress):
        nonlocal last_try
        last_try = time.time()
        for phase in ("preflight", Phase.PAGES):
            progress.phase(phase)
            if phase == fails_in:
                raise FullRepositoryError()

    last_try = 0
    job.upload = upload
    state = job.save(60, has_handler=True)
    assert state.unsignalled_at == 0 if fails_in == "preflight" else state.unsignalled_at >= last_try


@pytest.mark.parametrize(("restart_seconds", "is_saved"), [(30, True), (0, False)])
def test_a_save_outlasts_the_restart_of_an_agent_but_no_longer_absence(
    job, monkeypatch, restart_seconds, is_saved
):
    def refuse_ten_times(_):
        if len(job.events) <= 10:
            raise NodeUnreachableError(node="n1", address="n1:7431", why="Connection refused")

    monkeypatch.setattr(retries, "_AGENT_RESTART", timedelta(seconds=restart_seconds))
    job.upload = refuse_ten_times
    assert job.save(60).is_saved == is_saved


def test_a_take_that_may_have_harmed_the_job_is_counted(job, monkeypatch):
    def fail(_):
        raise FullRepositoryError()

    monkeypatch.setattr(FullRepositoryError, "exit_code", ExitCode.HARMED)
    job.upload = fail
    job.save(60)
    (counted,) = open_store(job.settings).list(outcome_log.FOLDER).values()
    assert counted.document["outcome"] == "harmed"


def test_a_migration_is_aborted_at_once_and_a_regular_take_later(job, monkeypatch):
    aborted = []

    def refuse(_):
        if "take" not in aborted:
            raise BusyError(job="job")

    job.upload = refuse
    monkeypatch.setattr(unchanged_job, "request_abort_of", lambda _, __, kinds: aborted.extend(kinds))
    assert job.save(3).is_saved
    assert aborted[:2] == ["migrate", "migrate"]


@pytest.mark.parametrize(("spare", "is_aborted"), [(0.3, False), (2.5, True)])
def test_a_regular_take_is_aborted_only_for_a_save_that_then_begins(job, monkeypatch, spare, is_aborted):
    aborted = []
    take_ends_at = time.time() + spare + 0.5

    def refuse(_):
        if time.time() < take_ends_at:
            raise BusyError(job="job")

    job.upload = refuse
    monkeypatch.setattr(unchanged_job, "request_abort_of", lambda _, __, kinds: aborted.extend(kinds))
    state = job.save(60, cost=SaveCost(55 - spare))
    assert ("take" in aborted, state.is_saved) == (is_aborted, is_aborted)


def test_a_late_save_makes_way_for_one_that_rescues_more_work(job):
    def upload_slowly(progress):
        for done in range(1, 3000):
            rival = SaveProgress("rival", time.time(), 60_000, 900, time.time() + 60, work=1000)
            open_store(job.settings).update("saves/rival.json", lambda _, r=rival: msgspec.to_builtins(r))
            progress.bytes_done(done * 20, 10_000_000)
            time.sleep(0.01)

    job.upload = upload_slowly
    assert job.save(30).cause == OutcomeCause.STORE_BUSY


def test_a_prediction_that_hangs_keeps_the_job_no_longer_than_its_signal(job, monkeypatch):
    monkeypatch.setattr(unchanged_job, "plan_take", lambda *_, **__: time.sleep(600))
    assert job.save(1, cost=None).cause == OutcomeCause.NOT_BEGUN
    assert job.events == []


@pytest.mark.parametrize("has_handler", [False, True])
def test_a_slow_prediction_costs_no_save_that_still_fits(job, monkeypatch, has_handler):
    def predict_slowly(*_, **__):
        time.sleep(1.2)
        assert notice.holds_signal(job.state, time.time())
        return SimpleNamespace(durable_seconds=1, pause_seconds=1)

    monkeypatch.setattr(notice, "BEGINS_WITHIN", 1)
    monkeypatch.setattr(unchanged_job, "plan_take", predict_slowly)
    assert job.save(240, has_handler=has_handler, cost=None).is_saved
