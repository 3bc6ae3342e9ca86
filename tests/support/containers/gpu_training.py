"""What `test_gpu_training.py` shares with other tests."""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path

from cw_snapshot.snapshot.kernel import procfs
from tests.support import fake_gpu
from tests.support.build import JOBS as JOBS_FOLDER
from tests.support.containers.hooks import like_nvidia
from tests.support.containers.image import JOBS, with_torch
from tests.support.containers.pods import NOTICE, Pods
from tests.support.containers.runtimes import Box
from tests.support.engine import eventually, losses

USER, NEIGHBOUR = 1000, 1001
LIMIT = 3 << 30
WORKERS = 2
TRAINING = ("--workers", str(WORKERS))
EPOCH_STEPS = 5
"""Of tests/support/jobs/nccl_torch.py: each epoch forks new workers."""


class Training(Pods):
    def __init__(self, engine, lab, podman, gpus: fake_gpu.Machine, cuda_torch: dict[str, str]) -> None:
        super().__init__(engine, lab, podman, ())
        self.gpus, self.cuda_torch = gpus, cuda_torch
        self.boxes: list[Box] = []
        self.master = ""
        os.chown(self.out, USER, USER)

    def logs(self) -> list[str]:
        return [box.logs() for box in self.boxes]

    def warnings(self) -> list[str]:
        """Ours, but for the one that every take on GPUs gives. A healthy job gets no other."""
        lines = re.findall(r"cw-standby: .*(?:warning|note).*", "\n".join(self.logs()))
        return [line for line in lines if "only one real GPU" not in line]

    def wait_steps(self, more: int) -> None:
        def done() -> bool:
            assert all(box.running() for box in self.boxes), "\n".join(self.logs())
            return len(losses(self.out).get(1, ())) >= before + more

        before = len(losses(self.out).get(1, ()))
        eventually(f"{more} more steps", done, 300, pause=0.2)

    def with_gpu(self, gpu: int) -> list[str]:
        return [*like_nvidia(self.engine.folder, fake_gpu.uuid(gpu)), *self.gpus.podman_options(gpu)]

    def rank_command(self, rank: int) -> tuple[list[str], list[str], dict[str, str]]:
        """A rank's command, with its volumes and variables."""
        python, volumes = with_torch({"/torch": self.cuda_torch["PYTHONPATH"]}, libraries=["/cuda"])
        volumes += [JOBS, f"{self.cuda_torch['LD_LIBRARY_PATH']}:/cuda:ro"]
        command = [*python, "/jobs/nccl_torch.py", *TRAINING, "--out", "/out", "--slow-while", "/out/slow"]
        return command, volumes, {k: v for k, v in self.cuda_torch.items() if k.startswith("NCCL_")}

    def container(self, rank: int, node: str, gpu: int, *options: str) -> Box:
        """Start one, with a network of its own. The first is where the ranks meet."""
        command, volumes, env = self.rank_command(rank)
        network, address = self.network()
        self.master = self.master or address
        env |= {"WORLD_SIZE": 2, "LOCAL_RANK": 0, "MASTER_ADDR": self.master, "MASTER_PORT": 29500}
        env |= {"NCCL_SOCKET_IFNAME": "eth0", "FAKE_CUDA_DEVICE": f"/dev/nvidia{gpu}"}
        return self.agents[node].run(
            *(self.podman, "train", command, "--gpu", "--nnodes", "2", *NOTICE, *options),
            env=env | {"RANK": rank, "NODE_RANK": rank},
            user=USER,
            memory=LIMIT,
            volumes=[*volumes, f"{self.out}:/out"],
            network=network,
            options=[*self.with_gpu(gpu), "--shm-size=1g"],  # NCCL takes 34 MB for each communicator
        )

    def start(self, *options: str, **gpus: int) -> None:
        """A container on each of these nodes, with that GPU."""
        self.master = ""
        self.boxes = [self.container(rank, *place, *options) for rank, place in enumerate(gpus.items())]

    def start_neighbour(self, gpu: int) -> Box:
        """Another user's job, whose GPU memory is far beyond our containers' limit."""
        box = self.podman.run(
            ["/job", f"/dev/nvidia{gpu}", fake_gpu.KIB, 100_000],
            user=NEIGHBOUR,
            volumes=[f"{self.gpus.fakes['job']}:/job:ro"],
            options=self.with_gpu(gpu),
        )
        self.gpus.show({gpu: 70_000}, apps=[(gpu, box.pid, 70_000)])
        return box

    def take_from(self, node: str, *options: str) -> dict:
        return self.take(*options, "--state-dir", self.lab.folder / "nodes" / node, "--max-pause", "60s")

    def undisturbed(self, steps: int) -> dict[int, list[str]]:
        """The losses on the host, without takes and without our library."""
        out, variables = self.engine.folder / "reference", {**self.cuda_torch, "NCCL_SOCKET_IFNAME": "lo"}
        command = ["env", *(f"{name}={value}" for name, value in variables.items()), sys.executable]
        command += [JOBS_FOLDER / "nccl_torch.py", *TRAINING, "--out", out, "--steps", str(steps)]
        self.engine.job("reference", command, "--nproc-per-node", "2")
        assert self.engine.run("wait", "reference").code == 0, self.engine.log("reference")
        return losses(out)


def rank_in(box: Box) -> int:
    """The pid of the process that has the GPU; its workers have the same name."""
    group = Path(f"/proc/{box.pid}/cgroup").read_text()
    for pid in sorted(int(path.name) for path in Path("/proc").glob("[0-9]*")):
        try:
            if Path(f"/proc/{pid}/cgroup").read_text() == group and gpus_of(pid):
                return pid
        except (OSError, procfs.ProcessGoneError):
            continue
    raise AssertionError(box.logs())


def gpus_of(pid: int) -> set[str]:
    files = (one.target for one in procfs.descriptors(pid))  # a rank closes one for each batch
    return {name for name in files if name.startswith("/dev/nvidia") and name[-1].isdigit()}


def mapped(pid: int, name: str) -> str:
    return next(word for word in Path(f"/proc/{pid}/maps").read_text().split() if word.endswith(f"/{name}"))
