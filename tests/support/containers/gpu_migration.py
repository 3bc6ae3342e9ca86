"""What `test_gpu_migration.py` shares with other tests."""

from __future__ import annotations

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.standbys import waiting_standbys
from tests.support import fake_gpu, real_nccl
from tests.support.containers.gpu_training import Training
from tests.support.containers.runtimes import Box
from tests.support.engine import eventually

WAIT = ("--stay", "--wait", "10m")


class Sums(Training):
    """The C job with exact sums in torch's place. It starts in a second, and so suits debugging."""

    def rank_command(self, rank: int) -> tuple[list[str], list[str], dict[str, str]]:
        if not (folder := self.engine.folder / "nccl").exists():
            real_nccl.build(folder)
            folder.chmod(0o755)
        command = ["sh", "-c", f"exec /nccl/nccl_job 1f1b /out 2 {rank} 1 >>/out/losses.{rank}"]
        return command, [f"{folder}:/nccl:ro"], dict(real_nccl.VARIABLES)


def waiting(job: Training, rank: int, node: str, gpu: int) -> Box:
    box, cluster = job.container(rank, node, gpu, *WAIT), Cluster.load(job.lab.cluster_file)
    eventually("it waits", lambda: waiting_standbys("train", cluster, [node]), pause=0.2)
    return box


def make(kind: type[Training], engine, lab_maker, podman, variables: dict[str, str]) -> Training:
    gpus = fake_gpu.Machine(engine.folder / "gpus", 5)
    engine.environment |= gpus.environment
    return kind(engine, lab_maker(nodes=4, nics=1), podman, gpus, variables)
