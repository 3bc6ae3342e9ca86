"""The job of `resume-or-run`, which restores or starts it, waits for it, and takes it on a preemption notice.

Jobs on several nodes: :mod:`supervised_cluster`.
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
    """The value of `--files`: what a restore does about files that have changed since the take."""

    policy: FilePolicy
    folder: Path | None = None


class SupervisedJob(ABC):
    """The operations that `resume-or-run` needs on its job, whether that runs here or on several nodes."""

    request: StartRequest
    repository: Repository
    settings: Settings
    files: FileOptions
    log: Log
    log_begin: int | None
    """The byte offset in the job's log at which this incarnation's output begins; None for the
    current end.
    """

    @property
    def _store(self) -> JobRecords:
        return JobRecords(self.settings.state_dir)

    @property
    def _assumed_dead(self) -> list[str]:
        """Return the nodes that count as dead if they don't answer."""
        return []

    @abstractmethod
    def _site(self, *, running: bool) -> Executor:
        """Return the executor for the nodes that the job is `running` on, or else for those to
        restore it on.
        """

    @abstractmethod
    def refuse_if_running(self) -> None:
        """Check that no earlier incarnation of the job is running.

        :raises CwError: the job runs, or may be running.
        """

    def restore(self, ref: SnapshotRef) -> None:
        """Restore the job from a snapshot. On failure, raise and leave nothing behind."""
        files, start = self.files, self.request
        request = RestoreRequest(
            ref, files.policy, files.folder, self._assumed_dead, lease=start.lease, findings=start.findings
        )
        report = restore(request, self._site(running=False), self.repository, NoProgress())
        self.log_begin = report.log_begin
        for line in report.notes:
            self.log(f"note: {line}")

    @abstractmethod
    def start(self) -> None:
        """Start the job from the beginning."""

    @abstractmethod
    def describe(self) -> dict[str, Any]:
        """Return the job's `incarnation`, `command` and `start_findings`, and its `log` or `nodes`."""

    @abstractmethod
    def runs(self) -> bool:
        """Return whether the whole job is running. Must be cheap: it is called several times a second."""

    def expected_durable_seconds(self) -> float | None:
        """Estimate the seconds until a snapshot taken now would be durable. Return None if that is
        unknown.
        """
        try:
            return self._site(running=True).expected_durable(self._take)
        except CwError:  # it has just ended
            return None

    @property
    def _take(self) -> TakeRequest:
        return TakeRequest(self.request.job, stop=True, gpu=self.request.gpu)

    def save(self) -> str:
        """Take the job and kill it once the snapshot is durable. Return the snapshot's id."""
        report = take(self._take, self._site(running=True), self.repository, NoProgress())
        for finding in merge_similar(report.findings):
            self.log(f"{label(finding)}: {finding}")
        for remark in report.notes:
            self.log(f"WARNING: {remark}")
        return report.snapshot

    @abstractmethod
    def end(self) -> None:
        """Send the job SIGTERM, as its scheduler would."""

    @abstractmethod
    def wait(self) -> int:
        """Wait for the job to end. Return its exit status, or 75 if `take --stop` has saved and ended it."""


@dataclass(slots=True)
class SupervisedLocalJob(SupervisedJob):
    """A job of `resume-or-run` that runs on this node alone."""

    request: StartRequest
    repository: Repository
    settings: Settings
    files: FileOptions
    log: Log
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
        self.log(f"{self.request.job} {view.describe()}")
        if view.signal == signal.SIGKILL and (
            saved := stopping_snapshot(self.settings.state_dir, view.record.id, view.record.started)
        ):
            self.log(f"it was saved as {saved}")
            return int(ExitCode.AGAIN)
        return int(ExitCode.INTERNAL) if view.state is JobState.LOST else view.exit_code or 0
