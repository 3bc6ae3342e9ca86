"""`cw-standby --gpu --between-steps` in unprivileged containers on two nodes. Only CUDA is a stand-in."""

from __future__ import annotations

import os
import signal

import pytest

from tests.lab.conftest import make_lab  # noqa: F401 - a fixture
from tests.support import fake_gpu, real_nccl
from tests.support.between_steps import JOB, KERNELS, PERIOD, assert_undisturbed, cuts
from tests.support.containers.gpu_training import Training

pytestmark = [pytest.mark.root, pytest.mark.lab, pytest.mark.slow, real_nccl.needed]


class SteppingTraining(Training):
    def rank_command(self, rank: int) -> tuple[list[str], list[str], dict[str, str]]:
        command, volumes, env = super().rank_command(rank)
        # As an image would set it: `env` in the command would replace the hook's folder.
        (path,) = (word for word in command if word.startswith("PYTHONPATH="))
        python = [word for word in command[: command.index("/jobs/nccl_torch.py")] if word != path]
        command = [*python, f"/jobs/{JOB.name}", "--out", "/out", "--slow-while", "unused"]
        env["PYTHONPATH"] = f"{path.partition('=')[2]}:/kernels"
        return command, [*volumes, f"{KERNELS}:/kernels:ro"], env


def test_a_notice_and_a_take_in_new_containers(engine, make_lab, podman, cuda_torch, tmp_path) -> None:  # noqa: F811
    gpus = fake_gpu.Machine(tmp_path / "gpus", 4)
    engine.environment |= gpus.environment
    training = SteppingTraining(engine, make_lab(nodes=2, nics=1), podman, gpus, cuda_torch)
    training.start("--between-steps", n1=0, n2=1)
    training.wait_steps(PERIOD + 1)
    os.kill(training.boxes[1].pid, signal.SIGTERM)
    assert [box.wait() for box in training.boxes] == [75, 75], training.logs()
    assert "note: the job was cut between two steps" in "".join(training.logs())
    for box in training.boxes:
        box.remove()

    training.start("--between-steps", n2=2, n1=3)
    for box in training.boxes:
        box.await_log("goes on from")
    training.wait_steps(PERIOD)
    assert [code for code, _ in cuts(training.take_from("n2"))] == ["cut-between-steps"] * 2
    training.wait_steps(PERIOD)
    assert_undisturbed(training.out)
