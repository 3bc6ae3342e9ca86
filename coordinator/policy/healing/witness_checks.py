"""Lets all jobs with the same witnesses share one check of them, so that more jobs cost no more calls."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob

if TYPE_CHECKING:
    from cw_snapshot.coordinator.diagnostics.witness_health import WitnessHealth

_FORGET_AFTER = 60.0
"""Seconds after which a job that has not asked for its witnesses' health is left out of the checks."""


class _WitnessCheckRequest(NamedTuple):
    asked_at: float
    job: ClusterJob
    whole: bool
    """Whether the job ran on all its nodes."""


class BatchedWitnessCheck:
    """The newest check of one list of witnesses."""

    def __init__(self) -> None:
        self._requests: dict[str, _WitnessCheckRequest] = {}
        """Each job's newest request, by job id."""
        self._covered: dict[str, _WitnessCheckRequest] = {}
        """What `_requests` was when the newest check began."""
        self._begun_at = 0.0
        self._check: asyncio.Future[Mapping[str, WitnessHealth]] | None = None

    def _covers(self, job: ClusterJob, whole: bool) -> bool:
        """Return whether the newest check is about the job as it is now. A check from before a recovery's end
        knows nothing of the new lease.
        """
        request = self._covered.get(job.id)
        return request is not None and (request.job, request.whole) == (job, whole)

    async def health(
        self,
        job: ClusterJob,
        ask: Callable[[Sequence[ClusterJob]], Awaitable[Mapping[str, WitnessHealth]]],
        *,
        whole: bool,
        now: float,
        max_age: float,
    ) -> WitnessHealth | None:
        """Return the health of a job's witnesses, or None if the check under way has begun without the job.

        :param ask: checks the witnesses of some jobs.
        """
        self._requests[job.id] = _WitnessCheckRequest(now, job, whole)
        is_current = now - self._begun_at <= max_age and self._covers(job, whole)
        is_outdated = self._check is not None and self._check.done() and not is_current
        if self._check is None or is_outdated:
            self._requests = {
                job_id: request
                for job_id, request in self._requests.items()
                if now - request.asked_at < _FORGET_AFTER
            }
            self._covered = dict(self._requests)
            self._begun_at = now
            records = [request.job for request in self._covered.values()]
            self._check = asyncio.ensure_future(ask(records))
        if not self._covers(job, whole):
            return None
        # Shielded, since other jobs wait for the same check.
        return (await asyncio.shield(self._check))[job.id]
