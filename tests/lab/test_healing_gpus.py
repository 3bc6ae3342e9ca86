"""A policy heals unmodified torch over NCCL. CUDA, NCCL and NVML are stand-ins."""

from __future__ import annotations

import os
import signal
from contextlib import suppress
from pathlib import Path

import pytest

from cw_snapshot.lab import namespaces
from tests.support.coordinator.health_issues import build_nvml
from tests.support.lab.cluster import by_step
from tests.support.lab.healing import ONE_RANK, Runner
from tests.support.lab.nccl_torch import JOB, Training, job  # noqa: F401

pytestmark = [pytest.mark.lab, pytest.mark.root]


def crash_on(job: Training, node: str) -> None:  # noqa: F811
    for pid in namespaces.processes([job.lab.node(node).namespace]):
        with suppress(OSError):
            if Path(f"/proc/{pid}/cmdline").read_text().split("\0")[1:2] == [str(JOB)]:
                os.kill(pid, signal.SIGKILL)


@pytest.mark.timeout(900)
@pytest.mark.parametrize("job", [5], ids=["five nodes"], indirect=True)
@pytest.mark.slow  # takes minutes
def test_a_warning_a_failed_gpu_and_a_death(job: Training, tmp_path: Path, monkeypatch) -> None:  # noqa: F811
    monkeypatch.setenv("CW_SNAPSHOT_CACHE_SIZE", "2GiB")
    monkeypatch.setenv("CW_SNAPSHOT_LIBNVML", str(build_nvml(tmp_path)))
    for node in job.lab.plan.members:  # each gets GPUs of its own
        (tmp_path / node.name).mkdir()
        monkeypatch.setenv("FAKE_NVML", str(tmp_path / node.name))
        job.lab.kill(node.name)
        job.lab.revive(node.name)
    job.train("n1,n2", *job.python("calls"), run=("--gpu", *ONE_RANK))
    runner = Runner(job)
    try:
        runner.start(
            "on_node_loss: recover",
            "recover: {failed_gpus: true}",
            "migrate: {on: [gpu], every: 1s, drain_source: true}",
        )
        runner.says("examining its nodes for gpu\n")
        (tmp_path / "n2/xid").write_text("63")
        runner.says("restarted n2 -> n3")
        runner.says("(healed")
        job.wait_steps(2)

        (tmp_path / "n1/xid").write_text("79")
        crash_on(job, "n1")
        runner.says("n1 -> n4; down for")
        assert "n1 (gpu): GPU 1: Xid 79" in runner.log.read_text()
        assert job.lab.state("n1") == "drained"
        job.wait_steps(2)

        job.lab.kill("n3")
        reached = len(by_step(job.out)[0])
        runner.says("n3 -> n5; down for")
        while len(by_step(job.out)[0]) <= reached + 1:  # it must not end at a step that it has passed before
            job.wait_steps(1)
    finally:
        runner.stop()
    job.assert_undisturbed()
