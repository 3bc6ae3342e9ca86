"""Prometheus gauges that count a scheduler's jobs and GPUs: the protected ones, and the others by reason."""

from __future__ import annotations

from collections import Counter

from prometheus_client import Metric
from prometheus_client.core import GaugeMetricFamily

from cw_snapshot.coordinator.policy.fleet.view import FleetView


def fleet_families(view: FleetView | None) -> list[Metric]:
    if view is None:
        return []
    jobs = Counter({"protected": 0})
    gpus = Counter({"protected": 0})
    for job in view.jobs:
        jobs[job.code or "protected"] += 1
        gpus[job.code or "protected"] += job.gpus
    label_help = "by `protected`, or the reason why they are not."
    families = [
        GaugeMetricFamily(
            "cw_snapshot_fleet_jobs", f"The scheduler's running jobs, {label_help}", labels=["state"]
        ),
        GaugeMetricFamily(
            "cw_snapshot_fleet_gpus", f"The GPUs of those jobs, {label_help}", labels=["state"]
        ),
    ]
    for family, counts in zip(families, (jobs, gpus), strict=True):
        for state, number in counts.items():
            family.add_metric([state], number)
    return [*families]
