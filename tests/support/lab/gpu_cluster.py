"""Lab nodes with the topologies of real GPU clusters, and a job with two ranks on each of two of them."""

from __future__ import annotations

import os
import re
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from cw_snapshot.coordinator.admin.gpu_check.step_runner import PROGRAMS
from cw_snapshot.lab import namespaces
from cw_snapshot.lab.labs import Lab
from cw_snapshot.snapshot.gpu.nccl.control import NcclRanks
from cw_snapshot.snapshot.gpu.sharing import SharingKind, shared_objects
from cw_snapshot.snapshot.kernel import procfs
from tests.lab.conftest import MakeLab
from tests.support import fake_gpu, real_nccl
from tests.support.between_steps import python_with, with_kernels
from tests.support.build import JOBS
from tests.support.engine import Engine, eventually
from tests.support.lab.cluster import Cluster
from tests.support.lab.nccl_rdma import connect, without_choice

_STEP = re.compile(r"^(\d) (\d+) (\S+)\n", re.MULTILINE)
THROUGH_NEIGHBOUR = re.compile(r"\(\d\)/GDRDMA/Shared")
"""In NCCL's log of a connection with PXN."""


def _write_smi(path: Path, used: str = "0") -> None:
    row = f"{fake_gpu.GPU}, Fake 1, 64, {used}, 64, Disabled"
    path.write_text(f'#!/bin/sh\ncase "$1" in *driver_version*) echo 615.1 ;; *) echo {row} ;; esac\n')
    path.chmod(0o755)


class GpuCluster(Cluster):
    """The job is `train`, and prints `RANK STEP LOSS`."""

    def __init__(self, engine: Engine, lab: Lab, device: Path) -> None:
        super().__init__(engine, lab, ())
        self.world = 4
        self.variables = {
            **real_nccl.VARIABLES,
            "FAKE_CUDA_DEVICE": str(device),
            "LD_LIBRARY_PATH": str(real_nccl.libraries()[0].parent),
            "NCCL_DEBUG": "INFO",
            "PYTHONUNBUFFERED": "1",  # also for NCCL's log
            "NCCL_TOPO_FILE": real_nccl.write_rails(engine.folder),
        }

    def add_rails(self) -> None:
        """Give each GPU an InfiniBand NIC with GPUDirect."""
        devices = {node.name: "mlx5_0 mlx5_1" for node in self.lab.plan.members}
        self.fabric, rdma = connect(self.lab, self.engine.folder, "ib", devices)
        libraries = f"{rdma['LD_LIBRARY_PATH']}:{self.variables['LD_LIBRARY_PATH']}"
        self.variables |= {**without_choice(rdma), "LD_LIBRARY_PATH": libraries, "FAKE_CUDA_DMABUF": "1"}

    def add_racks(self, *racks: str) -> None:
        """Join the nodes of each rack, such as "n1 n2", by multi-node NVLink."""
        folder = self.engine.folder / "nvlink"
        folder.mkdir()
        self.variables["FAKE_CUDA_FABRIC"] = str(folder)
        for clique, rack in enumerate(racks, 1):
            for node in rack.split():
                network = (namespaces.FOLDER / self.lab.node(node).namespace).stat().st_ino
                (folder / f"clique-{network}").write_text(str(clique))

    def smi_that_counts(self) -> Path:
        """Write an nvidia-smi that shows 1 MiB as used for each process that has the GPU open."""
        smi = self.engine.folder / "counting/nvidia-smi"
        smi.parent.mkdir()
        device = self.variables["FAKE_CUDA_DEVICE"]
        _write_smi(smi, used=f"$(ls -l /proc/[0-9]*/fd 2>/dev/null | grep -c '{device}$')")
        return smi

    def plain_command(self, *options: str) -> list[str | Path]:
        variables = (f"{name}={value}" for name, value in self.variables.items())
        return ["env", *variables, sys.executable, JOBS / "rails_rank.py", *options]

    def torch_variables(self, cuda_torch: dict[str, str]) -> dict[str, str]:
        variables = {**with_kernels(cuda_torch), **self.variables}
        variables["LD_LIBRARY_PATH"] = f"{cuda_torch['LD_LIBRARY_PATH']}:{variables['LD_LIBRARY_PATH']}"
        return variables

    def torch_command(self, cuda_torch: dict[str, str], nap: float) -> list[str | Path]:
        return [
            *python_with(self.torch_variables(cuda_torch)),
            PROGRAMS / "parallel_training.py",
            self.engine.folder / "dcp",
            str(nap),
            "7",
        ]

    def start(self, command: list[str | Path], job: str = "train") -> None:
        self.engine.job(job, command, "--gpu", "--nodes", "n1,n2", "--nproc-per-node", "2")
        self.wait_steps(2, job)

    def output(self, job: str = "train") -> str:
        logs = sorted(self.lab.folder.glob(f"nodes/*/trees/*/jobs/{job}/*/output.log"))
        return "".join(path.read_text(errors="replace") for path in logs)

    def losses(self, job: str = "train") -> set[tuple[str, str, str]]:
        return set(_STEP.findall(self.output(job)))

    def wait_steps(self, more: int, job: str = "train") -> None:
        def lines_by_rank() -> Counter[str]:
            output = self.output(job)
            assert not re.search("FAILED|Traceback|misuse", output)
            return Counter(rank for rank, _, _ in _STEP.findall(output))

        wanted = lines_by_rank() + Counter({str(rank): more for rank in range(self.world)})
        eventually(f"{more} more steps", lambda: lines_by_rank() >= wanted, 240 + 5 * more, pause=0.3)

    def take_and_go_on(self, *options: str) -> Any:
        report = self.take(*options)
        self.wait_steps(2)
        return report

    def assert_undisturbed(self, cuda_torch: dict[str, str], job: str = "train") -> None:
        """End the job, and compare its losses with those of a run without takes and without a hook."""
        self.kill()
        losses = self.losses(job)
        assert len({loss for _, _, loss in losses}) > 0.9 * len(losses), "the job computes nothing"
        self.engine.environment["CW_SNAPSHOT_GPU_FEATURES"] = "none"
        self.start(self.torch_command(cuda_torch, 0), "reference")
        self.wait_steps(max(int(step) for _, step, _ in losses), "reference")
        assert losses <= self.losses("reference")

    def held(self) -> tuple[int, int]:
        """The ranks' imports, and their descriptors besides those that a step opens and closes."""
        ranks = NcclRanks(self.jobs()).pids
        assert len(ranks) == self.world
        shared = [objects for pid in ranks for objects in shared_objects(pid, procfs.mappings(pid))]
        files = [file for pid in ranks for file in procfs.descriptors(pid) if "/dcp" not in file.target]
        return sum(objects.count for objects in shared if objects.kind is SharingKind.IMPORTED), len(files)

    def assert_holds_at_most(self, before: tuple[int, int]) -> None:
        """Our plugin dials its spare lanes for a moment after a take."""
        with suppress(AssertionError):
            eventually("it has settled", lambda: self.held()[1] <= before[1], 20, pause=0.3)
        imports, descriptors = self.held()
        assert 0 < imports <= before[0] and descriptors <= before[1]


@pytest.fixture
def gpu_cluster(engine: Engine, make_lab: MakeLab, monkeypatch: pytest.MonkeyPatch) -> Iterator[GpuCluster]:
    """Four nodes whose driver can keep communicators, and has custom storage."""
    _write_smi(engine.folder / "nvidia-smi")
    variables = {
        "PATH": f"{engine.folder}:{os.environ['PATH']}",
        "CW_SNAPSHOT_LIBCUDA": str(fake_gpu.build(engine.folder)["driver"]),
        "CW_SNAPSHOT_LIBNVML": str(real_nccl.libraries()[0].with_name("libnvidia-ml.so.1")),
        "CW_SNAPSHOT_MAX_PAUSE": "300s",
        "FAKE_CUDA_VERSION": "13040",
    }
    engine.environment |= variables
    with monkeypatch.context() as for_agents:
        for name, value in {**variables, "FAKE_CUDA_FABRIC": str(engine.folder / "nvlink")}.items():
            for_agents.setenv(name, value)
        lab = make_lab(nodes=4, nics=1)
    with fake_gpu.device(Path(f"/dev/nvidia-cw-cluster-{os.getpid()}")) as device:
        cluster = GpuCluster(engine, lab, device)
        yield cluster
    print(*[line for line in cluster.output().splitlines() if "NCCL INFO" not in line][-80:], sep="\n")
