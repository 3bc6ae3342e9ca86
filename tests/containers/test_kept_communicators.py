"""`cw-standby --gpu --keep-communicators` in unprivileged containers. Only CUDA is a stand-in."""

from __future__ import annotations

import os
import signal

import pytest

from tests.lab.conftest import make_lab  # noqa: F401 - a fixture
from tests.support import fake_gpu, real_nccl
from tests.support.containers.gpu_training import EPOCH_STEPS, Training, gpus_of, rank_in
from tests.support.engine import losses

pytestmark = [pytest.mark.root, pytest.mark.lab, pytest.mark.slow, real_nccl.needed]

DRIVER_610 = {"FAKE_CUDA_VERSION": "13030"}


class TrainingOnNewDriver(Training):
    def rank_command(self, rank: int) -> tuple[list[str], list[str], dict[str, str]]:
        command, volumes, env = super().rank_command(rank)
        return command, volumes, env | DRIVER_610


def test_it_goes_on_in_new_containers_on_other_gpus(engine, make_lab, podman, cuda_torch, tmp_path) -> None:  # noqa: F811
    gpus = fake_gpu.Machine(tmp_path / "gpus", 4)
    engine.environment |= gpus.environment | DRIVER_610
    training = TrainingOnNewDriver(engine, make_lab(nodes=3, nics=1), podman, gpus, cuda_torch)
    training.start("--keep-communicators", n1=0, n2=1)
    training.wait_steps(2)
    os.kill(training.boxes[1].pid, signal.SIGTERM)
    assert [box.wait() for box in training.boxes] == [75, 75], training.logs()
    assert training.warnings() == []
    assert "NCCL's communicators: kept" in engine.ok("show", "latest:train").out
    for box in training.boxes:
        box.remove()

    # Without the option, since a restore keeps what the job had.
    training.start(n3=3, n1=2)
    for box in training.boxes:
        box.await_log("goes on from")
    training.wait_steps(EPOCH_STEPS + 1)
    assert [gpus_of(rank_in(box)) for box in training.boxes] == [{"/dev/nvidia3"}, {"/dev/nvidia2"}]
    assert training.take_from("n3")["communicators"] == "kept"

    steps = int(training.finish()[0]["final"])
    assert [box.wait() for box in training.boxes] == [0, 0], training.logs()
    assert training.warnings() == []
    assert losses(training.out) == training.undisturbed(steps)
