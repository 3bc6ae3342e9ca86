"""What `test_gpu_job.py` shares with other tests."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support import fake_gpu
from tests.support.engine import Engine, eventually
from tests.support.fake_gpu import GPU, KIB

RANKS = 2


class GpuEngine:
    """An engine on a machine with a GPU, and a job of two ranks on it."""

    def __init__(self, engine: Engine, fakes: dict[str, Path], device: Path) -> None:
        self.engine = engine
        self.faults = engine.folder / "faults"
        self.faults.touch()
        self.smi = engine.folder / "nvidia-smi"
        self.gpus(GPU)
        engine.environment |= {
            "CW_SNAPSHOT_LIBCUDA": str(fakes["driver"]),
            "FAKE_CUDA_FAULTS": str(self.faults),
            "PATH": f"{engine.folder}:{os.environ['PATH']}",
        }
        # Most of the time it synchronizes.
        self.command = ["--nproc-per-node", str(RANKS), "--", fakes["job"], device, str(KIB), "50000"]
        engine.ok("run", "--job-id", "gpus", *self.command)
        self.trains()

    def gpus(self, uuid: str) -> None:
        """Which GPU the machine has."""
        self.smi.write_text(f"#!/bin/sh\necho {uuid}, Fake 1, 1024, 0, 1024, Disabled\n")
        self.smi.chmod(0o755)
        self.engine.environment["FAKE_CUDA_GPUS"] = f"{uuid}=1073741824"

    def trains(self) -> list[str]:
        """Each rank goes on."""
        seen = [self.told(rank) for rank in range(RANKS)]
        eventually("all ranks train on", lambda: all(self.told(r) > seen[r] + 3 for r in range(RANKS)))
        return self.engine.log("gpus")

    def told(self, rank: int) -> int:
        return sum(line.startswith(f"{rank} ") for line in self.engine.log("gpus"))


@pytest.fixture
def gpus(engine: Engine, tmp_path_factory: pytest.TempPathFactory) -> Iterator[GpuEngine]:
    fakes = fake_gpu.build(tmp_path_factory.mktemp("fakes"))
    with fake_gpu.device(Path(f"/dev/nvidia-cw-test-{os.getpid()}")) as device:
        yield GpuEngine(engine, fakes, device)
        engine.clean_up()
