"""The job that users have, all at once.

torch with DDP and a default DataLoader, on NCCL, in unprivileged containers on two nodes, behind
`cw-standby --gpu`, with a hook like NVIDIA's and a neighbour on another GPU. Only CUDA and its driver are
stand-ins, and the nodes are network namespaces.
"""

from __future__ import annotations

import os
import re
import signal
import sys
from pathlib import Path

import pytest

from cw_snapshot.snapshot.kernel import procfs, tree
from tests import fake_gpu
from tests.build import JOBS as JOBS_FOLDER
from tests.containers.hooks import like_nvidia
from tests.containers.image import JOBS, with_torch
from tests.containers.pods import NOTICE, Pods
from tests.containers.runtimes import Box
from tests.engine import eventually, losses
from tests.lab.conftest import make_lab  # noqa: F401 - a fixture

pytestmark = [pytest.mark.root, pytest.mark.lab]

USER, NEIGHBOUR = 1000, 1001
LIMIT = 3 << 30
WORKERS = 2
TRAINING = ("--workers", str(WORKERS))
EPOCH_STEPS = 5
"""Of tests/jobs/nccl_torch.py: each epoch forks new workers."""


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
        lines = re.findall(
            r"cw-standby: (?!note: this container takes).*(?:warning|note).*", "\n".join(self.logs())
        )
        return [line for line in lines if "tested with a stand-in" not in line]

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

    def take_from(self, node: str) -> dict:
        return self.take("--gpu", "--state-dir", self.lab.folder / "nodes" / node, "--max-pause", "60s")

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


@pytest.fixture
def training(engine, make_lab, podman, cuda_torch, tmp_path) -> Training:  # noqa: F811
    gpus = fake_gpu.Machine(tmp_path / "gpus", 5)
    engine.environment |= gpus.environment
    return Training(engine, make_lab(nodes=4, nics=1), podman, gpus, cuda_torch)


@pytest.mark.timeout(900)
def test_it_goes_on_in_new_containers_on_other_nodes_and_gpus_after_an_upgrade(training: Training) -> None:
    neighbour = training.start_neighbour(gpu=2)
    training.start(n1=0, n2=1)
    training.wait_steps(2)
    for box in training.boxes:
        eventually("it has forked its workers", lambda b=box: len(tree.find(rank_in(b)).members) > WORKERS)
    library = mapped(rank_in(training.boxes[0]), "libcwnccl.so")

    os.kill(training.boxes[1].pid, signal.SIGTERM)
    assert [box.wait() for box in training.boxes] == [75, 75], training.logs()
    assert training.warnings() == []
    for box in training.boxes:
        box.remove()
    for agent in training.agents.values():
        agent.upgrade()
    assert not library.endswith(str((training.agents["n3"].folder / "libcwnccl.so").readlink()))

    training.start(n3=4, n4=3)
    for box in training.boxes:
        box.await_log("goes on from")
    training.wait_steps(EPOCH_STEPS + 1)
    ranks = [rank_in(box) for box in training.boxes]
    assert [gpus_of(pid) for pid in ranks] == [{"/dev/nvidia4"}, {"/dev/nvidia3"}]
    assert {mapped(pid, "libcwnccl.so") for pid in ranks} == {library}
    assert training.take_from("n3")["nodes"] == ["n3", "n4"]

    steps = int(training.finish()[0]["final"])
    assert [box.wait() for box in training.boxes] == [0, 0], training.logs()
    assert training.warnings() == []
    found = losses(training.out)
    assert found == training.undisturbed(steps)
    assert len({line.split()[-1] for line in found[0]}) > steps, "the job computes nothing"
    assert neighbour.running()
    fake_gpu.assert_undisturbed(neighbour.logs().split("\n")[:-1])
