"""A waiting container that lacks what a GPU job needs. /dev/null stands in for the RDMA device's file."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.lab.conftest import make_lab  # noqa: F401 - a fixture
from tests.support import fake_gpu, fake_nccl, real_nccl
from tests.support.containers.gpu_migration import WAIT, Sums, make, waiting
from tests.support.containers.gpu_training import rank_in
from tests.support.containers.rdma_names import FILE
from tests.support.snapshot.gpu_rdma import lay_out_class

pytestmark = [pytest.mark.root, pytest.mark.lab, pytest.mark.slow, real_nccl.needed]

LIKE_THE_SOURCE = {"rdma": "mlx5_12", "driver": "nccl", "gpus": 2}


class Equipped(Sums):
    """`has` says what the next container gets."""

    has = LIKE_THE_SOURCE

    def with_gpu(self, gpu: int) -> list[str]:
        more = self.gpus.podman_options(*range(gpu + 1, gpu + self.has["gpus"]))
        return [*super().with_gpu(gpu), *more, f"--device=/dev/null:{FILE}"]

    def rank_command(self, rank: int) -> tuple[list[str], list[str], dict[str, str]]:
        command, volumes, variables = super().rank_command(rank)
        if not (classes := self.engine.folder / self.has["rdma"]).exists():
            lay_out_class(classes, {"uverbs3": self.has["rdma"]})
        driver = self.engine.folder / self.has["driver"] / "libcuda.so.1"
        volumes += [f"{classes}:/sys/class:ro", f"{driver}:/nccl/libcuda.so.1:ro"]
        return [*command[:-1], f"{command[-1]} 9<{FILE}"], volumes, variables


def gpu_memory(pid: int) -> list[str]:
    return [line for line in Path(f"/proc/{pid}/maps").read_text().splitlines() if "memfd:gpu" in line]


def test_other_rdma_names_another_driver_and_too_few_gpus(engine, make_lab, podman) -> None:  # noqa: F811
    job = make(Equipped, engine, make_lab, podman, {})
    fake_nccl.build(engine.folder / "other")
    job.start(*WAIT, n1=0, n2=2)
    job.wait_steps(2)
    before = gpu_memory(pid := rank_in(job.boxes[1]))
    words = ["migrate", "train", "--gpu", "--from", "n2", "--to", "n3", "--json"]
    words += ["--state-dir", job.lab.folder / "nodes/n1", "--force"]  # no NCCL would close the RDMA device
    for differs, code, said in (
        ({"rdma": "mlx5_17"}, "rdma-devices-differ", ["the job had: mlx5_12", "here: mlx5_17"]),
        ({"gpus": 1}, "gpus-differ", ["the job had: Fake 1, Fake 1", 'may open: Fake 1"']),
        ({"driver": "other"}, "move-refused", ["libcuda.so.1", "use a node that has the job's version"]),
    ):
        job.has = LIKE_THE_SOURCE | differs
        box = waiting(job, 1, "n3", 3)
        done = engine.run(*words)
        assert (done.code, done.json.get("code")) == (3, code), done
        assert all(text in done.out for text in said), done
        assert box.running()
        box.remove()
    job.has = LIKE_THE_SOURCE
    waiting(job, 1, "n3", 3)
    assert f"{fake_gpu.uuid(2)} -> {fake_gpu.uuid(4)}" in engine.ok(*words, "--plan").out
    job.wait_steps(2)
    assert gpu_memory(pid) == before != []
