"""What healing needs of Kubernetes: the state of the jobs' pods, Events on them, and the cleanup after a
migration whose command has died.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import replace
from datetime import timedelta

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.policy.config.rules import RunningJob
from cw_snapshot.coordinator.policy.jobs.pods import PodTracker
from cw_snapshot.coordinator.records.store.opening import kubernetes_api
from cw_snapshot.coordinator.schedulers.kubernetes import left_nodes
from cw_snapshot.coordinator.schedulers.kubernetes.events import EventReason, post_event
from cw_snapshot.coordinator.schedulers.kubernetes.pod_release import ReleasedPod, tainted_nodes
from cw_snapshot.coordinator.schedulers.kubernetes.pods import POD_LABEL, PodInfo
from cw_snapshot.errors import CwError

_SWEEP_INTERVAL = timedelta(seconds=10)


class PodHealing:
    """The jobs in pods that this runner heals."""

    def __init__(self, settings: Settings, log: Callable[[str], None]) -> None:
        self._settings = settings
        self._log = log
        self._tracker = PodTracker()
        self.listed_pod: Callable[[str], PodInfo | None] = lambda _: None
        """Returns the first pod of a job id if the leader has listed it anyway, which saves a request."""
        self._jobs: dict[str, RunningJob] = {}
        self._logged: set[str] = set()

    def annotate(self, jobs: Sequence[RunningJob]) -> list[RunningJob]:
        """Return the jobs with their pods' descriptions, by which policies select them. Blocks."""
        jobs = [replace(job, pod=job.pod or self.listed_pod(job.id)) for job in jobs]
        jobs = self._tracker.annotate(jobs, lambda _: None)  # the runner's poll reports the errors
        self._jobs = {job.id: job for job in jobs if job.namespace}
        return jobs

    def drained(self, job: str) -> dict[str, str]:
        """Return the job's nodes that Kubernetes is draining, each with the taint that says so."""
        running_job = self._jobs.get(job)
        return self._tracker.drained(running_job) if running_job else {}

    def report_obstacle(self, job: RunningJob | str, text: str) -> None:
        """Post why a job can't be healed, as an Event on its first pod if it has one. Does not block."""
        running_job = self._jobs.get(job) if isinstance(job, str) else job
        if running_job is None or not running_job.namespace:
            return

        def post() -> None:
            with dropping(CwError):
                api = kubernetes_api(self._settings)
                pod = running_job.labels.get(POD_LABEL, "")
                post_event(api, running_job.namespace, pod, EventReason.CANNOT_HEAL, text)

        asyncio.get_running_loop().run_in_executor(None, post)

    async def sweep(self, leads: Callable[[], bool]) -> None:
        """Clean up the pods and node taints that dead migration commands have left, until cancelled.

        The leader does this even if no policy migrates jobs.
        """
        while self._settings.cluster is not None:
            if leads():
                with dropping(CwError):  # the server is away, or the rights to migrate pods are not installed
                    await asyncio.to_thread(self._settle_abandoned)
            await asyncio.sleep(_SWEEP_INTERVAL.total_seconds())

    def _settle_abandoned(self) -> None:
        api = kubernetes_api(self._settings)
        if api is None:
            return
        left_nodes.remove_expired(api, runtime.time())
        lines: list[str] = []
        if ReleasedPod.find(api, cached=True) or tainted_nodes(api, cached=True):
            from cw_snapshot.coordinator.operations.migration.pods import settle_abandoned  # it imports gRPC

            settle_abandoned(self._settings, api, lines.append)
        for line in sorted(set(lines) - self._logged):
            self._log(line)
        self._logged = set(lines)
