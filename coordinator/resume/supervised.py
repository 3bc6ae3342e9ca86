"""A job that one command restores or starts, awaits, and saves when its node is taken away.

Jobs on several nodes: :mod:`supervised_nodes`.
"""

from __future__ import annotations

import os
import signal
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from cw_snapshot.coordinator.node.jobs.start import StartRequest, caller_environment, start_job
from cw_snapshot.coordinator.operations.executor import Executor, NoProgress
from cw_snapshot.coordinator.operations.local_executor import LocalExecutor
from cw_snapshot.coordinator.operations.requests import RestoreRequest, TakeRequest
from cw_snapshot.coordinator.operations.restore import restore
from cw_snapshot.coordinator.operations.take import take
from cw_snapshot.coordinator.records import audit
from cw_snapshot.coordinator.records.jobs.cluster import JobRecords
from cw_snapshot.coordinator.records.jobs.local import JobState
from cw_snapshot.coordinator.records.jobs.termination import wait
from cw_snapshot.coordinator.records.operation_records import stopping_snapshot
from cw_snapshot.coordinator.settings import Settings
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.files.restore.rules import FilePolicy
from cw_snapshot.snapshot.findings import label, merge_similar
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import SnapshotRef

Log = Callable[[str], None]


@dataclass(frozen=True, slots=True)
class FileOptions:
    """What `--files` asks for."""

    policy: FilePolicy
    folder: Path | None = None


class SupervisedJob(ABC):
    """What can be done with the job."""

    request: StartRequest
    repository: Repository
    settings: Settings
    files: FileOptions
    tell: Log
    log_begin: int | None
    """Where in its log the output of this incarnation begins, in bytes; None: where the log ends now."""

    @property
    def _store(self) -> JobRecords:
        return JobRecords(self.settings.state_dir)

    @property
    def _assumed_dead(self) -> list[str]:
        """Nodes that count as dead if they don't answer."""
        return []

    @abstractmethod
    def _site(self, *, running: bool) -> Executor:
        """Where it is `running`, or else where to restore it."""

    @abstractmethod
    def refuse_if_running(self) -> None:
        """:raises CwError: it runs, or may."""

    def restore(self, ref: SnapshotRef) -> None:
        """Bring it back, or raise and leave nothing behind."""
        files, start = self.files, self.request
        request = RestoreRequest(
            ref, files.policy, files.folder, self._assumed_dead, lease=start.lease, findings=start.findings
        )
        report = restore(request, self._site(running=False), self.repository, NoProgress())
        self.log_begin = report.log_begin
        for line in report.notes:
            self.tell(f"note: {line}")

    @abstractmethod
    def start(self) -> None:
        """Start it from the beginning."""

    @abstractmethod
    def describe(self) -> dict[str, Any]:
        """`incarnation`, `command`, `start_findings`, and where it is."""

    @abstractmethod
    def runs(self) -> bool:
        """Whether the whole job is running. Must be cheap: it is called several times a second."""

    def expected_durable_seconds(self) -> float | None:
        """After how many seconds a snapshot would be durable, as far as that is known."""
        try:
            return self._site(running=True).expected_durable(self._take)
        except CwError:  # it has just ended
            return None

    @property
    def _take(self) -> TakeRequest:
        return TakeRequest(self.request.job, stop=True, gpu=self.request.gpu)

    def save(self) -> str:
        """Take it, and end it once that is durable; returns the snapshot's id."""
        report = take(self._take, self._site(running=True), self.repository, NoProgress())
        for finding in merge_similar(report.findings):
            self.tell(f"{label(finding)}: {finding}")
        for remark in report.notes:
            self.tell(f"WARNING: {remark}")
        return report.snapshot

    @abstractmethod
    def end(self) -> None:
        """Tell it to end, as its scheduler does."""

    @abstractmethod
    def wait(self) -> int:
        """Wait for its end; returns its status, or 75 when a `take --stop` has saved and ended it."""


@dataclass(slots=True)
class SupervisedLocalJob(SupervisedJob):
    """A job of this node."""

    request: StartRequest
    repository: Repository
    settings: Settings
    files: FileOptions
    tell: Log
    log_begin: int | None = 0

    def _site(self, *, running: bool) -> Executor:
        return LocalExecutor(self._store, self.settings)

    def refuse_if_running(self) -> None:
        self._store.refuse_if_running(self.request.job)

    def start(self) -> None:
        with audit.action(self.settings, "run", job=self.request.job):
            start_job(self._store, self.request, caller_environment())

    def describe(self) -> dict[str, Any]:
        record = self._store.find(self.request.job).record
        return {name: getattr(record, name) for name in ("incarnation", "command", "log", "start_findings")}

    def runs(self) -> bool:
        return self._store.find(self.request.job).runs

    def end(self) -> None:
        stopping = audit.action(self.settings, "stop", job=self.request.job)
        with suppress(CwError, ProcessLookupError), stopping:  # it has just ended
            os.kill(self._store.running(self.request.job).init, signal.SIGTERM)

    def wait(self) -> int:
        view = wait(self._store, self.request.job)
        self.tell(f"{self.request.job} {view.describe()}")
        if view.signal == signal.SIGKILL and (
            saved := stopping_snapshot(self.settings.state_dir, view.record.id, view.record.started)
        ):
            self.tell(f"it was saved as {saved}")
            return int(ExitCode.AGAIN)
        return int(ExitCode.INTERNAL) if view.state is JobState.LOST else view.exit_code or 0
