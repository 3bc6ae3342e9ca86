"""`report` tells what is inside, and writes where it was told to."""

from __future__ import annotations

import gzip
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from cw_snapshot.coordinator.admin.status import report_bundle
from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.node.topics import ROUTES, is_for_users
from cw_snapshot.coordinator.protocol.messages.checkup import LOGS
from cw_snapshot.coordinator.records.jobs.local import JobRecord, JobStore
from cw_snapshot.coordinator.records.operations.recording import operation
from cw_snapshot.errors.versions import VersionDiffersError
from tests.support.cli.fixtures import Run


@pytest.fixture
def operation_id(state: Path, ended_job: JobRecord, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.setattr(report_bundle, "all_checks", list)
    with operation(Settings(state_dir=state), "take", ended_job.id, {"note": "TOKEN=Hunter2Hunter2"}) as op:
        pass
    return op.id


def test_report(run: Run, operation_id: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    done = run("report", "latest", "--json")
    assert done.code == 0
    path = tmp_path / f"cw-snapshot-report-{operation_id}.tar.gz"
    assert done.json["path"] == str(path)
    assert done.json["bytes"] == path.stat().st_size
    assert done.json["standing"] == "ok"
    assert done.json["redacted"] == {"named value": 1}
    assert "job.json" in done.json["members"]
    assert "1 x named value" in done.err
    before = path.read_bytes()
    assert run("report", "latest").code == 3
    assert path.read_bytes() == before
    assert run("report", "latest", "--force").code == 0
    assert run("report", operation_id[:-2], "--output", str(tmp_path / "other")).code == 0
    assert b"Hunter2" not in gzip.decompress((tmp_path / "other").read_bytes())


def test_no_such_operation(run: Run, operation_id: str) -> None:
    done = run("report", "1999", "--json")
    assert done.code == 6
    assert done.json["evidence"] == [operation_id]


def test_stdout_is_for_one(run: Run, operation_id: str) -> None:
    assert run("report", "latest", "--output", "-", "--json").code == 2


def test_root_only(run: Run, operation_id: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    assert run("report", "latest").code == 9


def test_a_commands_defect_is_in_the_next_report(
    run: Run, operation_id: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(JobStore, "all_running", lambda *_: 1 / 0)
        assert run("ps").err.count("Traceback") == 1
    done = run("report", "latest", "--output", str(tmp_path / "report"), "--json")
    assert "this-machine/errors.log" in done.json["members"]
    assert b"in <lambda>" in gzip.decompress((tmp_path / "report").read_bytes())


def test_an_agent_of_another_version_does_not_fail_the_report(
    run: Run, operation_id: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = Mock(ask_async=AsyncMock(side_effect=VersionDiffersError(versions={"old": "1"}, ours="2")))
    new = Mock(ask_async=AsyncMock(return_value={"errors": "a traceback\n", "related": ""}))
    clients = {"old": old, "new": new}
    monkeypatch.setattr(
        Cluster, "load", lambda _: Mock(nodes=clients, connect=lambda _: nullcontext(clients))
    )
    settings = Settings(state_dir=tmp_path, cluster=tmp_path / "cluster.json")
    bundle = report_bundle.make_report(tmp_path / operation_id, settings)
    assert bundle.members["nodes/new/errors.log"] == "a traceback\n"
    assert "the agent of old runs 1" in bundle.missing["nodes/old"]


def test_ordinary_users_get_no_logs_from_an_agent() -> None:
    assert LOGS in ROUTES and not is_for_users(LOGS)


def test_the_log_level_changes_only_stderr(
    run: Run, operation_id: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    quiet = run("status", "--all", "--json")
    monkeypatch.setenv("CW_SNAPSHOT_LOG_LEVEL", "DEBUG")
    assert (run("status", "--all", "--json").out, quiet.err) == (quiet.out, "")
    assert "DEBUG report[" in run("report", "1999").err
    monkeypatch.setenv("CW_SNAPSHOT_LOG_LEVEL", "loud")
    assert "not one of warning, info, debug" in run("status").err
