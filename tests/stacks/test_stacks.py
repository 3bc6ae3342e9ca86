"""Trainings as people start them are taken, killed, and restored on other nodes and GPUs.

The launchers, frameworks, wandb, torch, NCCL and criu are real, and have their default settings.
docs/reference/programs.md says what is replaced. scripts/stacks installs what is needed, and runs these.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest

from cw_snapshot.lab import labs
from tests.programs import trial
from tests.stacks.training import INSTALLED, JOBS, PYTHON, RANKS, Gpus, Training
from tests.support import fake_gpu, real_nccl
from tests.support.criu_variants import Variant
from tests.support.engine import Engine, eventually, require_criu
from tests.support.lab.cluster import Program

pytestmark = [pytest.mark.slow, pytest.mark.lab, pytest.mark.root]

TORCHRUN = (PYTHON, Path(sys.prefix) / "bin" / "torchrun")
DEEPSPEED = INSTALLED / "bin" / "deepspeed"
SAMPLE_SECONDS = 180
"""wandb samples the GPUs every 15 s, and writes its file in blocks of many steps."""


@pytest.fixture
def job(
    criu_variant: Variant, forks: None, cuda_torch: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> Iterator[Training]:
    require_criu(criu_variant)
    assert real_nccl.there(), real_nccl.missing()
    with ExitStack() as stack:
        # Outside /tmp, as if on a shared file system.
        folder = Path(stack.enter_context(TemporaryDirectory(prefix="stacks", dir="/var/tmp")))
        temporary = Path(stack.enter_context(TemporaryDirectory(prefix="stacks", dir="/tmp")))
        device = stack.enter_context(fake_gpu.device(Path(f"/dev/nvidia-cw-stacks-{os.getpid()}")))
        gpus = Gpus(folder / "gpus")
        for name, value in gpus.environment.items():
            monkeypatch.setenv(name, value)
        # Other tests turn off the checks of a running job.
        monkeypatch.delenv("CWSNAP_FIRST_CHECK_S", raising=False)
        engine = Engine(folder, criu_variant)
        lab = labs.up(f"test{os.getpid()}", 4, 1)[0]
        stack.callback(labs.down, f"test{os.getpid()}")
        made = Training(engine, lab, gpus, {**cuda_torch, "FAKE_CUDA_DEVICE": str(device)}, temporary)
        yield made
        print(*made.logs(), sep="\n")


def stored_by_wandb(job: Training) -> Any:
    (path,) = job.folder.glob("wandb/offline-run-*/*.wandb")
    return json.loads(subprocess.check_output([PYTHON, trial.JOBS / "wandb_file.py", path]))


def assert_wandb_monitors_gpus(job: Training, since: float) -> None:
    def has_sampled() -> bool:
        return any(moment > since for moment in stored_by_wandb(job)["gpu_samples"])

    eventually("wandb stores a sample of the GPUs", has_sampled, SAMPLE_SECONDS, pause=5)
    assert [command for command in job.gpu_holders() if "wandb-symon" in command]


def test_a_hugging_face_trainer_under_torchrun_with_wandb(job: Training) -> None:
    job.start("n1,n2", *TORCHRUN, JOBS / "with_trainer.py")
    assert_wandb_monitors_gpus(job, since=0)
    job.take_and_train_on()
    assert_wandb_monitors_gpus(job, since=time.time())
    # wandb has written on, so the restore cuts its open file back.
    job.kill_and_restore("n3,n4")
    assert_wandb_monitors_gpus(job, since=time.time())
    job.take_and_train_on()
    losses = job.assert_undisturbed()
    assert stored_by_wandb(job)["losses"] == losses


@pytest.mark.parametrize(
    ("first", "second"), [("n1", "n3"), ("n1,n2", "n3,n4")], ids=["one_node", "two_nodes"]
)
def test_deepspeed_under_its_launcher(job: Training, first: str, second: str) -> None:
    launcher: Program = (DEEPSPEED,)
    if "," in first:
        hosts = job.engine.folder / "hostfile"
        hosts.write_text("n1 slots=1\nn2 slots=1\n")
        # By default it starts ranks over ssh, and those would not be processes of the job.
        script = 'exec "$0" --no_ssh --node_rank $NODE_RANK --master_addr $MASTER_ADDR "$@"'
        launcher = ("sh", "-c", script, DEEPSPEED, "--hostfile", hosts)
    job.start(first, *launcher, JOBS / "with_deepspeed.py")
    # On each node `deepspeed` and its child hold NVML, beside the ranks.
    assert len(job.gpu_holders()) == RANKS + 2 * len(first.split(","))
    job.take_and_train_on()
    job.kill_and_restore(second)
    job.take_and_train_on()
    job.assert_undisturbed()


def test_lightning_with_the_ranks_that_it_starts(job: Training) -> None:
    job.start("n1", PYTHON, JOBS / "with_lightning.py")
    job.take_and_train_on()
    job.kill_and_restore("n3")
    job.take_and_train_on()
    job.assert_undisturbed()
