"""A job on several nodes that one command supervises."""

from __future__ import annotations

from typing import Any

import pytest

from cw_snapshot.coordinator.lead import cluster_take
from cw_snapshot.coordinator.lead.cluster_take import ClusterTakeReport, ClusterTakeRequest
from cw_snapshot.coordinator.node.start import StartRequest
from cw_snapshot.coordinator.records.cluster_records import ClusterJob
from cw_snapshot.coordinator.resume.supervised_nodes import OnNodes
from cw_snapshot.coordinator.settings import Settings


@pytest.mark.parametrize("gpu", [False, True])
def test_it_is_saved_with_its_gpus(monkeypatch: pytest.MonkeyPatch, gpu: bool) -> None:
    asked: list[ClusterTakeRequest] = []

    def take(request: ClusterTakeRequest, *_: Any) -> ClusterTakeReport:
        asked.append(request)
        return ClusterTakeReport("llama", "S")

    monkeypatch.setattr(cluster_take, "take", take)
    monkeypatch.setattr(OnNodes, "_job", ClusterJob("llama", 0, ["n1", "n2"], ["train"], ""))
    request = StartRequest("llama", ["train"], {}, gpu=gpu)
    nothing: Any = None
    job = OnNodes(request, nothing, Settings(), nothing, nothing, ["n1", "n2"], print, started_again=False)
    assert job.save() == "S"
    assert [(one.stop, one.gpu) for one in asked] == [(True, gpu)]
