"""Prometheus metrics, served on an endpoint or written to a text file for the node exporter.

The alert that matters is on `cw_snapshot_safe_timestamp_seconds`: how much of its work would a job lose now?
It is a timestamp rather than an age, so it goes stale even when the runner is dead.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from prometheus_client import CollectorRegistry, write_to_textfile
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from cw_snapshot.coordinator.policy import healing_metrics
from cw_snapshot.coordinator.policy.healing.supervisor import JobSupervisor
from cw_snapshot.coordinator.policy.jobs.state import JobStats, PolicyJobState, PolicyTask

_JOB = ("job_id", "policy")
"""The labels that identify a job. `job` is not used, because Prometheus sets that label itself."""

_GAUGES = {
    "safe_timestamp_seconds": "Work is safe up to this time: the job's newest good snapshot or its start.",
    "recoverable_timestamp_seconds": "The same if only one node is lost: cached snapshots count too.",
    "pause_seconds": "How long the last take stopped the job.",
    "durable_seconds": "How long the last take needed until its snapshot was durable.",
    "seen_bytes": "Memory that the last take read.",
    "stored_bytes": "Bytes that the last take stored, after deduplication and compression.",
    "verified_timestamp_seconds": "When a snapshot was last verified without a problem; 0: never.",
    "drilled_timestamp_seconds": "When a snapshot last ran in a drill; 0: never.",
    "failures_in_a_row": "Takes that failed since the last good one.",
}


_PREDECLARED_FAILURES = {"verify-failed": 0, "drill-failed": 0}
"""Failure codes that are exported as 0 from the start: Prometheus sees no increase in a counter that starts
at 1.
"""


class PolicyMetrics:
    """The metrics of all watched jobs.

    :param cases: a live view of the jobs whose policy heals.
    :param recoverable: for some jobs, when their newest snapshot in the agents' caches was taken.
    """

    def __init__(
        self,
        textfile: Path | None = None,
        cases: Iterable[JobSupervisor] = (),
        recoverable: Callable[[], dict[str, float]] = dict,
    ) -> None:
        self._cases, self._recoverable = cases, recoverable
        self._textfile = textfile
        self._registry = CollectorRegistry()
        self._families: list[Metric] = []
        self._registry.register(self)
        self.publish: Callable[[list[Metric]], None] = lambda _: None
        """A callback that receives the metrics after each update."""

    def update(self, memories: dict[str, PolicyJobState], watched: set[str]) -> None:
        """Recompute the metrics of the watched jobs, and publish them."""
        families = [*_families({job: memories[job] for job in sorted(watched)}, self._recoverable())]
        families += healing_metrics.healing_families(self._cases)
        self._families = families
        self.publish(families)
        if self._textfile is not None:
            write_to_textfile(str(self._textfile), self._registry)

    def collect(self) -> Iterator[Metric]:
        """Yield the current metrics. The Prometheus registry calls this."""
        yield from self._families


def _families(memories: dict[str, PolicyJobState], recoverable: dict[str, float]) -> Iterator[Metric]:
    gauges = {
        name: GaugeMetricFamily(f"cw_snapshot_{name}", text, labels=_JOB) for name, text in _GAUGES.items()
    }
    takes = CounterMetricFamily("cw_snapshot_takes", "Takes that succeeded.", labels=_JOB)
    failures = CounterMetricFamily(
        "cw_snapshot_failures", "Takes, verifications and drills that failed.", labels=(*_JOB, "code")
    )
    phases = GaugeMetricFamily(
        "cw_snapshot_phase_seconds",
        "Parts of the last take: preflight, pause, store.",
        labels=(*_JOB, "phase"),
    )
    deleted = CounterMetricFamily("cw_snapshot_deleted", "Snapshots that retention deleted.", labels=_JOB)
    for job, memory in memories.items():
        story, labels = memory.story, (job, memory.story.policy)
        for name, value in _values(memory, story).items():
            gauges[name].add_metric(labels, value)
        gauges["recoverable_timestamp_seconds"].add_metric(
            labels, max(story.safe_at, recoverable.get(job, 0.0))
        )
        takes.add_metric(labels, story.good)
        deleted.add_metric(labels, story.deleted)
        for code, count in {**_PREDECLARED_FAILURES, **story.failed}.items():
            failures.add_metric((*labels, code), count)
        for phase, seconds in story.phases.items():
            phases.add_metric((*labels, phase), seconds)
    yield from gauges.values()
    yield from (takes, failures, deleted, phases)


def _values(memory: PolicyJobState, story: JobStats) -> dict[str, float]:
    past = memory.pasts.get(PolicyTask.TAKE)
    return {
        "safe_timestamp_seconds": story.safe_at,
        "pause_seconds": story.pauses[-1] if story.pauses else 0.0,
        "durable_seconds": story.durables[-1] if story.durables else 0.0,
        "seen_bytes": story.seen_bytes,
        "stored_bytes": story.stored_bytes,
        "verified_timestamp_seconds": story.verified_at,
        "drilled_timestamp_seconds": story.drilled_at,
        "failures_in_a_row": past.failures if past else 0,
    }
