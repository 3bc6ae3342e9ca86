"""The job of `resume-or-run` when it runs on several nodes."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from cw_snapshot.coordinator.cluster import jobs, wait
from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.node.jobs.start import StartRequest, caller_environment
from cw_snapshot.coordinator.operations.cluster_executor import ClusterExecutor
from cw_snapshot.coordinator.operations.executor import Executor
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.port_probe import ProbeResult
from cw_snapshot.coordinator.records import audit
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.coordinator.records.jobs.errors import NodesMayRunJobError
from cw_snapshot.coordinator.records.jobs.local import JobNotFoundError
from cw_snapshot.coordinator.records.operation_records import (
    operations_dir,
    running_restore,
    stopping_snapshot,
)
from cw_snapshot.coordinator.records.operations.abort import abort
from cw_snapshot.coordinator.resume.supervised import FileOptions, Log, SupervisedJob
from cw_snapshot.coordinator.settings import Settings
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.storage.catalog.repository import Repository


@dataclass(slots=True)
class SupervisedClusterJob(SupervisedJob):
    """A job of `resume-or-run` that runs on several nodes, through their agents."""

    request: StartRequest
    repository: Repository
    settings: Settings
    files: FileOptions
    cluster: Cluster
    nodes: Sequence[str]
    log: Log
    started_again: bool
    """Whether the scheduler has requeued the job. If so, surviving trees are stopped, and unreachable nodes
    outside the new allocation count as dead. Slow nodes don't: the scheduler has not ended their trees.
    """
    log_begin: int | None = 0
    _runs: jobs.RunningCheck | None = None

    @property
    def _job(self) -> ClusterJob:
        found = self._store.cluster.find(self.request.job)
        if found is None:
            raise JobNotFoundError(job=self.request.job)
        return found

    @property
    def _assumed_dead(self) -> list[str]:
        return [n for n in self.cluster.nodes if n not in self.nodes] if self.started_again else []

    def _site(self, *, running: bool) -> Executor:
        return ClusterExecutor(
            self._store, self.settings, self._job.nodes if running else self.nodes, self.cluster
        )

    def refuse_if_running(self) -> None:
        job = self.request.job
        if self.started_again:
            self._await_slow_nodes()
            for node, _ in jobs.end(job, [], self.cluster, deadlines.STOP_GRACE):
                self.log(f"{job} still ran on {node}, since before it was queued again; it was ended")
        known = self._store.cluster.find(job)
        jobs.refuse_if_running(job, known.may_run_on if known else [], self.cluster, self._assumed_dead)

    def _await_slow_nodes(self) -> None:
        job, last_logged = self.request.job, ""
        deadline = time.monotonic() + deadlines.SLOW_NODE.total_seconds()
        while slow := jobs.describe_nodes_patiently(job, self.cluster)[1]:
            evidence = [f"{node}: {ProbeResult.LISTENS.value}" for node in slow]
            if time.monotonic() > deadline:
                raise NodesMayRunJobError(job=job, evidence=evidence)
            if last_logged != (last_logged := f"waiting, since {job} may still run on {'; '.join(evidence)}"):
                self.log(last_logged)

    def start(self) -> None:
        nodes = list(self.nodes)
        with audit.action(self.settings, "run", job=self.request.job, nodes=nodes):
            jobs.start(self.cluster, self._store.cluster, self.request, nodes, caller_environment(), None)

    def describe(self) -> dict[str, Any]:
        job = self._job
        return {name: getattr(job, name) for name in ("incarnation", "command", "nodes", "start_findings")}

    def runs(self) -> bool:
        self._runs = self._runs or jobs.RunningCheck(self._store.cluster, self._job, self.cluster)
        return self._runs()

    def end(self) -> None:
        """Stop the job on all nodes, and abort a recovery in progress.

        Otherwise the agents would keep the job running after its allocation has ended.
        """
        self._store.cluster.mark_stop_requested(self._job)
        if restoring := running_restore(self.settings.state_dir, self.request.job):
            with suppress(CwError):  # it has just ended
                abort(operations_dir(self.settings.state_dir) / restoring)
            # The first may have gone to the record that the restore was about to replace.
            self._store.cluster.mark_stop_requested(self._job)
        jobs.end(self.request.job, self._job.nodes, self.cluster, deadlines.STOP_GRACE)

    def wait(self) -> int:
        ended = wait.wait(self.settings.state_dir, self._job, self.cluster, self.log)
        self.log(f"{self.request.job} has ended on all its nodes")
        if ended.exit_code and (
            saved := stopping_snapshot(self.settings.state_dir, self.request.job, self._job.started)
        ):
            self.log(f"it was saved as {saved}")
            return int(ExitCode.AGAIN)
        return ended.exit_code
