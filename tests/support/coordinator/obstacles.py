"""What `test_obstacles.py` shares with other tests."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from cw_snapshot.coordinator.admin.status.unhealed import unhealed_jobs
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.policy.metrics import PolicyMetrics
from cw_snapshot.coordinator.records.jobs.cluster import JobRecords
from cw_snapshot.coordinator.records.jobs.local import now_text
from tests.support.coordinator.ward import Ward


def in_metrics(metrics: PolicyMetrics) -> list[tuple[str, str]]:
    (family,) = (one for one in metrics.collect() if one.name == "cw_snapshot_cannot_heal")
    return [(sample.labels["action"], sample.labels["code"]) for sample in family.samples]


def in_status(folder: Path, records: JobRecords | None = None) -> list:
    found = unhealed_jobs(Settings(folder), records or JobRecords(folder), None, pytest.fail, on_nodes=True)
    return [obstacle for _, obstacle in found]


def shown(ward: Ward) -> list[tuple[str, str]]:
    """Return the action and code of each obstacle, on which the metrics and `status` must agree."""
    metrics = PolicyMetrics(None, [ward.supervisor])
    metrics.update({}, set())
    assert sorted((one.action, one.code) for one in in_status(ward.folder)) == in_metrics(metrics)
    return in_metrics(metrics)


def ward_in(folder: Path, *fields: str, owner: str = "") -> Ward:
    ward = Ward(folder, *fields)
    ward.job = replace(ward.job, started=now_text(), owner=owner)
    JobRecords(folder).cluster.save(ward.job)
    ward.wait()
    assert shown(ward) == []
    return ward
