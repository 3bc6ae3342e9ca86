"""A job on several nodes that one command supervises."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.node.jobs.start import StartRequest
from cw_snapshot.coordinator.operations.jobs.handle import JobEnvironment
from cw_snapshot.coordinator.operations.jobs.lookup import job_on
from cw_snapshot.coordinator.operations.reports import TakeReport
from cw_snapshot.coordinator.operations.requests import TakeRequest
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, JobRecords
from cw_snapshot.coordinator.recovery.resume import supervised


@pytest.mark.parametrize("gpu", [False, True])
def test_it_is_saved_with_its_gpus(monkeypatch: pytest.MonkeyPatch, tmp_path: Path, gpu: bool) -> None:
    asked: list[TakeRequest] = []

    def take(request: TakeRequest, *_: Any) -> TakeReport:
        asked.append(request)
        return TakeReport("llama", "S")

    monkeypatch.setattr(supervised, "take", take)
    JobRecords(tmp_path).cluster.save(ClusterJob("llama", 0, ["n1", "n2"], ["train"], ""))
    request = StartRequest("llama", ["train"], {}, gpu=gpu)
    nothing: Any = None
    environment = JobEnvironment(JobRecords(tmp_path), Settings(tmp_path), nothing, print)
    job = supervised.SupervisedJob(
        job_on("llama", ["n1", "n2"], environment), request, lambda: nothing, False
    )
    assert job.save() == "S"
    assert [(one.stop, one.gpu) for one in asked] == [(True, gpu)]
