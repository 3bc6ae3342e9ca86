"""Which pods are told that their job has one node."""

from __future__ import annotations

import os
from unittest.mock import Mock

import pytest

from cw_snapshot.coordinator.kubernetes.driver import service
from cw_snapshot.coordinator.records.kubernetes.run_record import PodRun
from cw_snapshot.snapshot.gpu.offer import ONE_NODE


@pytest.mark.parametrize(
    ("size", "is_elastic", "has_one_node"), [(1, False, True), (2, False, False), (1, True, False)]
)
def test_only_a_single_pod_that_stays_alone(monkeypatch, size, is_elastic, has_one_node):
    monkeypatch.setattr(service, "mounted_files", lambda *_: None)
    run = PodRun("team", "job", "Job/job", size=size, gpus=True, is_elastic=is_elastic)
    record = Mock(run=run, job="job", same_step=False, mirror="", gpu_variables={}, nccl_plugins=())
    question = Mock(has_jax=False, pod=Mock(command=["train"]))
    variables = service.PodDriver._variables(Mock(), record, 0, os.getpid(), {}, question)
    assert (ONE_NODE in variables) == has_one_node
