"""A task for each GPU, with the real torch and NCCL over the stand-in for CUDA."""

# ruff: noqa: E501 (batch scripts)
from __future__ import annotations

import os
import shlex
import shutil
import sys
from pathlib import Path

import pytest

from tests.support import fake_gpu
from tests.support.between_steps import python_with
from tests.support.build import JOBS
from tests.support.engine import COMMAND, losses
from tests.support.gpu_verdicts import DRIVER_610
from tests.support.lab.cluster import by_step
from tests.support.lab.slurm_site import slurm_site

pytestmark = [pytest.mark.root, pytest.mark.lab, pytest.mark.slow]
SCRIPT = """#SBATCH --nodes=2 --ntasks-per-node=2 --gres=gpu:1
export MASTER_ADDR=$(scontrol show hostnames | head -n 1) MASTER_PORT=29500 WORLD_SIZE=4 NCCL_SOCKET_IFNAME=eth0
srun sh -c 'RANK=$SLURM_PROCID LOCAL_RANK=$SLURM_LOCALID FAKE_CUDA_MEMORY={memory}/$SLURM_PROCID exec "$@"' task {python} nccl_torch.py {options}
"""


@pytest.fixture
def site(lasting):
    lasting.chmod(0o755)
    smi = lasting / "nvidia-smi"
    smi.write_text(f"#!/bin/sh\necho {fake_gpu.GPU}, Fake 1, 1024, 0, 1024, Disabled\n")
    smi.chmod(0o755)
    path = f"{lasting}:{COMMAND.parent}:/usr/sbin:/usr/bin"
    with slurm_site(
        3, PATH=path, CW_SNAPSHOT_LIBCUDA=str(fake_gpu.build(lasting)["driver"]), **DRIVER_610
    ) as made:
        yield made
        made.print_logs()


def test_it_is_preempted_and_then_loses_a_node(site, cuda_torch):
    site.write_policy(gpu=True)
    libraries = shutil.copytree(cuda_torch["LD_LIBRARY_PATH"], site.folder / "cuda")  # it has links
    cuda_torch = cuda_torch | {"LD_LIBRARY_PATH": str(libraries)}
    shutil.copy(JOBS / "nccl_torch.py", site.home)
    (site.home / "slow").touch()

    def wait_steps():
        before = len(losses(site.home / "out").get(0, ()))
        site.wait(
            "it trains",
            lambda: (
                len(losses(site.home / "out").get(0, ())) > before + 2 or site.slurm.state(job) == "FAILED"
            ),
            300,
        )
        assert site.slurm.state(job) == "RUNNING"

    with (
        fake_gpu.device(Path(f"/dev/nvidia-cw-slurm-{os.getpid()}")) as device,
        fake_gpu.outside_memory(4, fake_gpu.KIB << 10) as memory,
    ):
        device.chmod(0o666)
        python = shlex.join(map(str, python_with({**cuda_torch, "FAKE_CUDA_DEVICE": str(device)})))
        for folder in (Path(sys.prefix), Path(cuda_torch["PYTHONPATH"])):
            python = python.replace(str(folder), str(site.share(folder)))
        job = site.submit(SCRIPT.format(python=python, memory=memory, options="--out out --slow-while slow"))
        wait_steps()
        urgent = site.preempt("n1")
        site.restart(job)
        wait_steps()
        site.slurm.run("scancel", urgent)
        site.take(f"{job}.0")
        wait_steps()
        site.lose("n3")
        reached = len(by_step(site.home / "out")[0])
        site.restart(job)
        site.wait("it regains its lost steps", lambda: len(by_step(site.home / "out")[0]) > reached + 2, 300)
        (site.home / "slow").unlink()
        assert site.finish(job) == ("COMPLETED", "0:0")
        assert "from the top" not in site.output(job)
        steps = by_step(site.home / "out")[0]["final"]
        reference = site.submit(
            SCRIPT.format(python=python, memory=memory, options=f"--out reference --steps {steps}"),
            "--snapshot=off",
        )
        assert site.finish(reference) == ("COMPLETED", "0:0")
    assert by_step(site.home / "out") == by_step(site.home / "reference")
    lines = losses(site.home / "out")[0]
    assert lines.count(lines[0]) == 1
