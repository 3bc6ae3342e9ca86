"""`logs` prints what the job has printed."""

from __future__ import annotations

from pathlib import Path

import pytest

from cw_snapshot.coordinator.node.jobs import logs
from cw_snapshot.coordinator.node.jobs.logs import BLOCK, LogBlock, LogGoneError, read_log
from cw_snapshot.coordinator.records.jobs.local import JobRecord, JobStore
from tests.support.cli.fixtures import Run


def test_logs(run: Run, ended_job: JobRecord) -> None:
    assert run("logs", "done").out == "first\nlast\n"
    assert run("logs", "-f", "done").out == "first\nlast\n"
    assert run("logs", "done", "--json").json["output"] == "first\nlast\n"
    assert run("logs", "done", "--tail", "1").out == "last\n"
    assert run("logs", "done", "--node", "n1").code == 2


def test_a_log_that_is_gone(run: Run, ended_job: JobRecord) -> None:
    Path(ended_job.log).unlink()
    for words in (["logs", "done"], ["logs", "-f", "done"], ["logs", "done", "--json"]):
        done = run(*words)
        assert done.code == 6
        assert ended_job.log in done.err


def test_follow_has_no_end_and_json_is_one_document(run: Run, ended_job: JobRecord) -> None:
    assert run("logs", "done", "-f", "--json").code == 2


def test_json_is_printed_block_by_block(
    run: Run, ended_job: JobRecord, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = b'"' + "\N{SNOWMAN}".encode() * BLOCK + b"\xff\n"  # blocks end within a character
    Path(ended_job.log).write_bytes(data)
    assert run("logs", "done", "--json").json["output"] == data.decode(errors="replace")

    def failing(store: JobStore, job: str, offset: int, tail: int | None) -> LogBlock:
        if offset:
            raise LogGoneError(path=ended_job.log, job=job)
        return read_log(store, job, offset, tail)

    monkeypatch.setattr(logs, "read_log", failing)
    done = run("logs", "done", "--json")
    assert done.code == 6 and done.json["cut_short"] and len(done.json["output"]) == 1 + BLOCK // 3
