"""How a take that fails is given up."""

from __future__ import annotations

import json
import os
import signal
import subprocess
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host.signals import InterruptedBySignalError
from cw_snapshot.coordinator.node.phases.take import TakeParticipant
from cw_snapshot.coordinator.node.phases.take_errors import (
    CommitTooLargeError,
    JobEndedError,
    TakeAbortedError,
)
from cw_snapshot.coordinator.operations import local_executor
from cw_snapshot.coordinator.operations.commits.previous import previous_snapshot
from cw_snapshot.coordinator.operations.executor import NoProgress
from cw_snapshot.coordinator.operations.local_executor import LocalExecutor
from cw_snapshot.coordinator.operations.requests import TakeRequest
from cw_snapshot.coordinator.operations.take import take
from cw_snapshot.coordinator.records.jobs.cluster import JobRecords
from cw_snapshot.coordinator.records.jobs.local import JobRecord, new_record
from cw_snapshot.errors import CwError, UsageError
from cw_snapshot.snapshot.criu.session import CriuDiedError
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.timing import PauseTimes
from cw_snapshot.snapshot.process.guard import JobHarmedError
from cw_snapshot.snapshot.process.launch import LaunchedTree
from cw_snapshot.storage.backends.urls import open_backend
from cw_snapshot.storage.catalog.repository import Repository


class Node:
    """A take of a tree that fails to be stopped."""

    log = None
    notes = ()
    aborted = 0
    times = PauseTimes()

    def __init__(self, error: CwError, worse: CwError | None = None) -> None:
        self._error = error
        self._worse = worse

    def open(self) -> None:
        raise self._error

    def abort(self) -> None:
        os.kill(os.getpid(), signal.SIGTERM)
        self.aborted += 1
        if self._worse:
            raise self._worse


class Store:
    def list_snapshots(self, job: str) -> list[object]:
        return []


def take_of(root: int, state: Path, progress: Any = None) -> None:
    take(
        TakeRequest("job", root),
        LocalExecutor(JobRecords(state), Settings(state)),
        Store(),
        progress or NoProgress(),
    )


def failing(
    node: Node,
    root: int,
    started: int,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    record: JobRecord | None = None,
) -> None:
    def preflight(work: TakeParticipant) -> None:
        work._tree_operation, work._root_start, work._record = node, started, record

    monkeypatch.setattr(TakeParticipant, "_preflight", preflight)
    take_of(root, tmp_path)


def test_a_signal_does_not_interrupt_cleaning_up(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    node = Node(UsageError(what="first"))
    us = procfs.read_stat(os.getpid())
    with pytest.raises(TakeAbortedError, match="runs on as before"):
        failing(node, us.pid, us.starttime, tmp_path, monkeypatch)
    assert node.aborted == 1


@pytest.mark.timeout(60)
def test_a_fifo_in_the_place_of_crius_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Opening it would block the undoing for ever."""
    node, us = Node(UsageError(what="first")), procfs.read_stat(os.getpid())
    node.log = tmp_path / "dump.log"
    os.mkfifo(node.log)
    with pytest.raises(TakeAbortedError, match="could not be kept"):
        failing(node, us.pid, us.starttime, tmp_path, monkeypatch)
    assert node.aborted == 1


def test_the_last_moment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A signal that comes when cleaning up begins."""
    node = Node(UsageError(what="first"))
    us = procfs.read_stat(os.getpid())
    monkeypatch.setattr(local_executor, "defer_signals", lambda: os.kill(os.getpid(), signal.SIGINT))
    with pytest.raises((TakeAbortedError, InterruptedBySignalError)):
        failing(node, us.pid, us.starttime, tmp_path, monkeypatch)
    assert node.aborted == 1


@pytest.mark.parametrize("worse", [None, JobHarmedError(evidence=["pid 7"])])
def test_a_job_that_ended(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, worse: CwError | None) -> None:
    process = subprocess.Popen(["true"])
    try:
        started = procfs.read_stat(process.pid).starttime
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
        with pytest.raises(JobEndedError) as caught:
            failing(Node(UsageError(what="first"), worse), process.pid, started, tmp_path, monkeypatch)
    finally:
        process.wait()
    assert caught.value.exit_code == 4
    assert "runs on" not in str(caught.value) and "keeps running" not in str(caught.value)


def test_a_job_that_ended_while_it_was_looked_at(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Whichever process was missed first; one of a job that goes on is another matter."""
    with subprocess.Popen(["sleep", "600"]) as process:

        def gone(work: TakeParticipant) -> None:
            work._root_start = procfs.read_stat(process.pid).starttime
            raise procfs.ProcessGoneError(pid=7)

        monkeypatch.setattr(TakeParticipant, "_preflight", gone)
        with pytest.raises(procfs.ProcessGoneError):
            take_of(process.pid, tmp_path)
        process.kill()
        os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
        with pytest.raises(JobEndedError):
            take_of(process.pid, tmp_path)


def test_a_commit_that_can_t_fit_is_refused_before_the_pause(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(TakeParticipant, "_open", lambda _: {"record": {"labels": {"a": "x" * (16 << 20)}}})
    monkeypatch.setattr(TakeParticipant, "_stop_tree", lambda _: pytest.fail("the job was stopped"))
    with pytest.raises(CommitTooLargeError):
        take_of(os.getpid(), tmp_path)


@pytest.mark.parametrize(("incarnation", "wanted"), [(1, 2), (2, 1)], ids=["taken since", "just restored"])
def test_the_snapshot_to_deduplicate_against(tmp_path: Path, incarnation: int, wanted: int) -> None:
    repository = Repository.init(open_backend(tmp_path, create=True))
    days = {
        day: repository.commit(
            job="job", incarnation=day - 1, nodes=(), now=datetime(2020, 1, day, tzinfo=UTC)
        )
        for day in (1, 2)
    }
    executor = SimpleNamespace(origin=lambda _: (incarnation, days[1].snapshot))
    assert previous_snapshot(TakeRequest("job", 0), executor, repository) == days[wanted]


class Interrupting:
    """Progress of a take that is interrupted at once."""

    def phase(self, name: str) -> None:
        os.kill(os.getpid(), signal.SIGTERM)


def test_an_interrupted_take_says_how_the_job_stands(tmp_path: Path) -> None:
    with pytest.raises(TakeAbortedError, match=r"runs on .* Interrupted by SIGTERM") as caught:
        take_of(os.getpid(), tmp_path, Interrupting())
    assert caught.value.exit_code == 4


@pytest.mark.parametrize(("number", "code"), [(signal.SIGTRAP, 10), (signal.SIGKILL, 4), (None, 4)])
def test_a_job_that_ended_of_a_dying_criu(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int | None, code: int
) -> None:
    """When criu has died too: somebody ended both, or the job was harmed."""
    process = subprocess.Popen(["true"])
    os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
    status = tmp_path / "status.json"
    if number is not None:
        status.write_text(json.dumps({"exit_code": 0, "signal": number, "ended": 1}))
    record = new_record(
        "job",
        0,
        LaunchedTree(process.pid, 1, 2),
        root=2,
        command=[],
        folder="/",
        log="",
        status=status,
    )
    try:
        started = procfs.read_stat(process.pid).starttime
        error = CriuDiedError(what="dump the job")
        with pytest.raises(CwError) as caught:
            failing(Node(error), process.pid, started, tmp_path, monkeypatch, record)
    finally:
        process.wait()
    assert caught.value.exit_code == code
