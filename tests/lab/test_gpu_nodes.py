"""A job on the GPUs of several nodes, with a stand-in for the driver (tests/support/fake_gpu/__init__.py)."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.lab.conftest import MakeLab
from tests.support import fake_gpu
from tests.support.engine import Engine, eventually, whole_lines
from tests.support.fake_gpu import GPU, KIB
from tests.support.lab.faulty import Faulty

pytestmark = [pytest.mark.lab, pytest.mark.root]

RANKS = 2


class GpuNodes(Faulty):
    """Two nodes, and a job with a rank on each."""

    driver: Path
    """The faults of the driver."""

    def start(self, job: Path, device: Path) -> None:
        command = [job, device, str(KIB), "50000"]
        self.engine.ok("run", "--job-id", "gpus", "--nodes", "n1,n2", "--nproc-per-node", "1", "--", *command)
        self.trains()

    def log(self) -> list[str]:
        paths = sorted((self.lab.folder / "nodes").glob("*/trees/*/jobs/*/*/output.log"))
        return [line for path in paths for line in whole_lines(path.read_text())]

    def told(self, rank: int) -> int:
        return sum(line.startswith(f"{rank} ") for line in self.log())

    def trains(self) -> list[str]:
        """Each rank goes on."""
        seen = [self.told(rank) for rank in range(RANKS)]
        eventually("all ranks train on", lambda: all(self.told(r) > seen[r] + 3 for r in range(RANKS)))
        return self.log()


@pytest.fixture
def nodes(
    engine: Engine, make_lab: MakeLab, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[GpuNodes]:
    fakes = fake_gpu.build(tmp_path)
    smi, faults = tmp_path / "nvidia-smi", tmp_path / "driver-faults"
    smi.write_text(f"#!/bin/sh\necho {GPU}, Fake 1, 1024, 0, 1024, Disabled\n")
    smi.chmod(0o755)
    faults.touch()
    # The agents are started with these.
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setenv("CW_SNAPSHOT_LIBCUDA", str(fakes["driver"]))
    monkeypatch.setenv("FAKE_CUDA_FAULTS", str(faults))
    monkeypatch.setenv("FAKE_CUDA_VERSION", "13040")
    made = GpuNodes(engine, make_lab, monkeypatch)
    made.driver = faults
    with fake_gpu.device(Path(f"/dev/nvidia-cw-nodes-{os.getpid()}")) as device:
        made.start(fakes["job"], device)
        yield made


@pytest.mark.slow
def test_the_option_for_custom_storage_reaches_the_agents(nodes: GpuNodes) -> None:
    engine = nodes.engine
    engine.ok("take", "gpus", "--gpu", "--gpu-custom-storage", "--stop")
    nodes.driver.write_text("copy-in 1 304\n")
    assert engine.run("restore", "latest:gpus", "--nodes", "n2,n1").code == 4
    nodes.driver.write_text("")
    engine.ok("restore", "latest:gpus", "--nodes", "n2,n1")
    log = nodes.trains()
    for rank in range(RANKS):
        steps = sorted(fake_gpu.steps_of(log, rank))
        assert steps == list(range(1, len(steps) + 1))


@pytest.mark.slow
def test_a_take_and_a_restore_of_the_gpus_of_two_nodes(nodes: GpuNodes) -> None:
    """Also when one node can't give up its GPU, the other has its own back and both go on."""
    engine = nodes.engine
    nodes.driver.write_text("checkpoint 1 304\n")
    failed = engine.run("take", "gpus", "--gpu")
    assert failed.code == 4, failed.err
    assert "checkpoint" in failed.err
    fake_gpu.assert_undisturbed(nodes.trains(), RANKS)

    nodes.driver.write_text("")
    report = engine.ok("take", "gpus", "--gpu", "--json").json
    for times in report["node_times"].values():
        assert 0 < times["locked"] < times["held"] < times["stopped"] < times["went"]
    fake_gpu.assert_undisturbed(nodes.trains(), RANKS)

    engine.ok("stop", "gpus", "--kill-after", "0s")
    before = [nodes.told(rank) for rank in range(RANKS)]
    # Where one can't have its memory back no other runs on: it would be half a job.
    nodes.driver.write_text("restore 1 304\n")
    refused = engine.run("restore", "latest:gpus", "--nodes", "n2,n1")
    assert refused.code == 4, refused.err
    assert "CUDA_ERROR_OPERATING_SYSTEM" in refused.err
    assert [nodes.told(rank) for rank in range(RANKS)] == before
    nodes.driver.write_text("")
    engine.ok("restore", "latest:gpus", "--nodes", "n2,n1")
    after = nodes.trains()
    for rank in range(RANKS):
        steps = fake_gpu.steps_of(after, rank)[before[rank] :]
        assert steps == list(range(steps[0], steps[0] + len(steps)))
        assert 1 < steps[0] <= before[rank] + 1

    # One that is lost after the pause: the snapshot becomes durable, and the error names it.
    nodes.driver.write_text("restore 1 304\n")
    lost = engine.run("take", "gpus", "--gpu")
    assert lost.code == 10, lost.err
    assert "is durable" in lost.err


@pytest.mark.slow
def test_somebody_dies_while_gpus_are_held(nodes: GpuNodes) -> None:
    """All ranks have their GPUs back and compute on as if nothing had been."""
    for victim, side, phase in (
        ("worker", "after", "plan"),  # criu waits already
        ("kill", "after", "lock"),
        ("agent", "after", "hold"),
        ("worker", "after", "open"),
    ):
        done = nodes.strike(victim, side, phase, "take", "gpus", "--gpu")
        assert done.returncode in (4, -9), f"{victim} {side} {phase}: {done.stderr}"
        nodes.mend(victim)
        nodes.assert_clean()
        fake_gpu.assert_undisturbed(nodes.trains(), RANKS)
