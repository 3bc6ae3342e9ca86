"""What a restore checks before it locks the job, and what it keeps afterwards."""

from dataclasses import replace
from datetime import timedelta
from unittest.mock import MagicMock, Mock

import pytest

from cw_snapshot.coordinator.operations import incarnations, restore
from cw_snapshot.coordinator.operations.executor import RestorePlacement
from cw_snapshot.coordinator.operations.phase_driver import OperationResult
from cw_snapshot.coordinator.operations.requests import RestoreRequest
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.coordinator.records.jobs.cluster_record import document_of
from cw_snapshot.errors import CwError, UsageError
from cw_snapshot.snapshot.files.restore.rules import FilePolicy
from cw_snapshot.snapshot.findings import Finding, Severity

FINDING = Finding("code", Severity.WARNING, "what", "evidence", "fix")
TAKEN = ClusterJob("j", 1, ["a", "gone"], [], "then", lease=30)
COMMIT = Mock(job="j", incarnation=1, summary={"cluster_job": document_of(TAKEN)})


@pytest.fixture
def executor(monkeypatch):
    executor = MagicMock(commit=Mock(job="j", summary={}, nodes=[Mock()]))
    executor.settings.strict_start = False
    executor.op.unwritten = ""
    executor.place_restore().__enter__.return_value = RestorePlacement(["a"], 1)
    executor._run_phases.return_value = OperationResult(Mock())
    for name in (
        "require_kind",
        "check_targets",
        "process_alive",
        "init_holds_lock",
        "_run_phases",
        "lost_time",
    ):
        monkeypatch.setattr(restore, name, getattr(executor, name))
    monkeypatch.setattr(restore.RestoreReport, "to_json", lambda _: {})
    return executor


def run(executor, **options):
    repository = Mock(read_commit=lambda _: executor.commit)
    return restore.restore(RestoreRequest(Mock(), **options), executor, repository, Mock())


def require_refusal(executor, text, **options):
    with pytest.raises(CwError, match=text):
        run(executor, **options)
    executor.session.assert_not_called()


@pytest.mark.parametrize(
    "check", ["store.refuse_if_running", "require_kind", "check_targets", "check_restore"]
)
def test_each_check_comes_before_the_lock(executor, check):
    executor.configure_mock(**{f"{check}.side_effect": UsageError(what="refused")})
    require_refusal(executor, "refused")


def test_options_that_cant_be_met(executor):
    require_refusal(executor, "needs a folder", files=FilePolicy.REDIRECT)
    executor.settings.strict_start = True
    require_refusal(executor, "what", findings=[FINDING])


def test_processes_without_a_record_must_have_ended(executor, tmp_path):
    original = {"pid": 7, "starttime": 1, "boot": ""}
    executor.commit.summary = {"original": original, "job": {"status": str(tmp_path / "status")}}
    require_refusal(executor, "under pid 7")
    executor.process_alive.return_value = False
    require_refusal(executor, "ob j")
    (tmp_path / "status").touch()
    assert run(executor).incarnation == 1


@pytest.mark.parametrize("in_cluster", [True, False])
def test_findings_go_into_the_record_that_the_job_has(executor, in_cluster):
    executor.in_cluster = in_cluster
    executor.op.unwritten = "a full disk"
    executor.set_up_mirror.return_value = ["no mirror"]
    assert run(executor, findings=[FINDING], within="recovery").notes == ["no mirror", "a full disk"]
    assert executor.session.call_args.args[2]["within"] == "recovery"
    of_job = [call.kwargs["start_findings"] for call in executor.store.cluster.update.mock_calls]
    of_tree = executor._run_phases.call_args.args[2][0].record["start"]["findings"]
    assert (len(of_job), len(of_tree)) == ((1, 0) if in_cluster else (0, 1))


@pytest.mark.parametrize(
    ("record", "shared", "nodes"),
    [
        (None, True, "a"),
        ({"incarnation": 0, "started": "before"}, True, "ba"),
        ({"started": "in another run"}, True, "b"),
        ({"started": "in another run"}, False, "ba"),
        ({"incarnation": 2, "started": "later"}, False, "b"),
        ({}, False, "b"),
    ],
)
def test_the_snapshots_nodes_are_asked_unless_the_record_knows_better(record, shared, nodes):
    known = None if record is None else replace(TAKEN, nodes=["b"], **record)
    jobs = Mock(shared=shared, open_migration=lambda _: None)
    assert incarnations.may_run_on(jobs, COMMIT, known, ["a", "b"]) == list(nodes)


@pytest.mark.parametrize(("incarnation", "seconds"), [(0, 30), (1, 10)])
def test_a_restored_job_has_its_newest_lease(incarnation, seconds):
    known = replace(TAKEN, incarnation=incarnation, lease=10)
    assert incarnations.lease_term(RestoreRequest(Mock()), COMMIT, known) == timedelta(seconds=seconds)


def test_a_lease_needs_a_standby_in_every_container():
    into = [Mock(placeholder=Mock(tether=tether)) for tether in (3, -1)]
    with pytest.raises(incarnations.ContainerLeaseError):
        incarnations.lease_term(RestoreRequest(Mock(), into=into, lease=timedelta(seconds=9)), COMMIT, None)
