"""The same for a job on several nodes."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from cw_snapshot.coordinator.lead import cluster_jobs, cluster_restore, cluster_take, cluster_wait
from cw_snapshot.coordinator.lead.cluster import Cluster
from cw_snapshot.coordinator.node.start import StartRequest, caller_environment
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.records.cluster_records import ClusterJob, ClusterJobs
from cw_snapshot.coordinator.records.jobs import JobNotFoundError
from cw_snapshot.coordinator.records.operation_records import ended_with, last_durable
from cw_snapshot.coordinator.resume.supervised import Files, Supervised, Tell
from cw_snapshot.coordinator.settings import Settings
from cw_snapshot.errors import ExitCode
from cw_snapshot.snapshot.findings import together
from cw_snapshot.storage.commit import SnapshotRef
from cw_snapshot.storage.repository import Repository


@dataclass(slots=True)
class OnNodes(Supervised):
    """A job on several nodes."""

    request: StartRequest
    repository: Repository
    settings: Settings
    files: Files
    cluster: Cluster
    nodes: Sequence[str]
    tell: Tell
    started_again: bool
    """By its scheduler, which has given it up elsewhere: what of it still runs is ended, and nodes that are
    not its own any more and don't answer count as dead."""
    log_begin: int | None = 0
    _runs: cluster_jobs.StillRuns | None = None

    @property
    def _jobs(self) -> ClusterJobs:
        return ClusterJobs(self.settings.state_dir)

    @property
    def _job(self) -> ClusterJob:
        found = self._jobs.find(self.request.job)
        if found is None:
            raise JobNotFoundError(job=self.request.job)
        return found

    @property
    def _given_up(self) -> list[str]:
        return [n for n in self.cluster.nodes if n not in self.nodes] if self.started_again else []

    @property
    def _url(self) -> str:
        return self.settings.repository or ""

    def refuse_if_running(self) -> None:
        job = self.request.job
        if self.started_again:
            for node, _ in cluster_jobs.end(job, [], self.cluster, deadlines.STOP_GRACE):
                self.tell(f"{job} still ran on {node}, since before it was queued again; it was ended")
        known = self._jobs.find(job)
        cluster_jobs.refuse_if_running(job, known.may_run_on if known else [], self.cluster, self._given_up)

    def restore(self, ref: SnapshotRef) -> None:
        request = cluster_restore.ClusterRestoreRequest(
            ref, self.nodes, self.files.policy, self.files.folder, self._given_up
        )
        cluster_restore.restore(
            request, self.cluster, self.repository, self._url, self.settings, lambda *_: None
        )
        self.log_begin = None

    def start(self) -> None:
        cluster_jobs.start(
            self.cluster, self._jobs, self.request, list(self.nodes), caller_environment(), None
        )

    def describe(self) -> dict[str, Any]:
        job = self._job
        return {"incarnation": job.incarnation, "command": job.command, "nodes": job.nodes}

    def runs(self) -> bool:
        self._runs = self._runs or cluster_jobs.StillRuns(self._job, self.cluster)
        return self._runs()

    def expected(self) -> float | None:
        return last_durable(self.settings.state_dir, self.request.job)

    def save(self) -> str:
        request = cluster_take.ClusterTakeRequest(self._job, stop=True, gpu=self.request.gpu)
        report = cluster_take.take(
            request, self.cluster, self.repository, self._url, self.settings, lambda *_: None
        )
        for finding in together(report.findings):
            self.tell(f"warning: {finding}")
        for remark in report.notes:
            self.tell(f"WARNING: {remark}")
        return report.snapshot

    def end(self) -> None:
        cluster_jobs.end(self.request.job, self._job.nodes, self.cluster, deadlines.STOP_GRACE)

    def wait(self) -> int:
        ended = cluster_wait.wait(self.settings.state_dir, self._job, self.cluster, self.tell)
        self.tell(f"{self.request.job} has ended on all its nodes")
        if ended.exit_code and (
            saved := ended_with(self.settings.state_dir, self.request.job, self._job.started)
        ):
            self.tell(f"it was saved as {saved}")
            return int(ExitCode.AGAIN)
        return ended.exit_code
