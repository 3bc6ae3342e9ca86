"""Reads what `jobs/gpu_twin.py` has written, and compares a protected job with its twin (P15)."""

from __future__ import annotations

import json
import re
import shutil
import signal
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.support import real_nccl
from tests.support.build import JOBS
from tests.support.engine import eventually, whole_lines

RANKS = range(4)


def install(folder: Path) -> None:
    """Copy the program and its libraries into a job's folder."""
    for path in (JOBS / "gpu_twin.py", *real_nccl.libraries()):
        shutil.copy(path, folder)


@dataclass(frozen=True)
class GpuTwinFiles:
    folder: Path

    def steps(self, rank: int) -> list[Any]:
        path = self.folder / f"steps.{rank}"
        return list(map(json.loads, whole_lines(path.read_text()))) if path.exists() else []

    def wait_for(self, steps: int) -> None:
        for rank in RANKS:
            wanted = len(self.steps(rank)) + steps
            eventually(f"rank {rank} makes steps", lambda r=rank, n=wanted: len(self.steps(r)) >= n, 120)

    def of_steps(self, field: str) -> list[Any]:
        """The values that a field has had in any step of any rank."""
        values = [step[field] for rank in RANKS for step in self.steps(rank)]
        return [value for index, value in enumerate(values) if value not in values[:index]]

    @property
    def networks(self) -> set[str]:
        logs = "".join((self.folder / f"nccl.{rank}").read_text(errors="replace") for rank in RANKS)
        return set(re.findall(r"Using network (\w+)", logs))

    @property
    def signals(self) -> list[list[signal.Signals]]:
        """Each rank's signals, sorted: Slurm's SIGCONT and SIGTERM arrive in any order."""
        return [sorted(map(signal.Signals, (self.folder / f"signals.{rank}").read_bytes())) for rank in RANKS]

    def assert_no_worse_than(self, twin: GpuTwinFiles, allowed: Collection[signal.Signals] = ()) -> None:
        """Compare GPU memory and signals. The network's name differs where our plugin carries RDMA.

        :param allowed: signals that only this job may have got.
        """
        assert 0 < max(self.of_steps("gpu_bytes")) <= max(twin.of_steps("gpu_bytes"))
        assert self.of_steps("masks") == twin.of_steps("masks")
        assert [[number for number in own if number not in allowed] for own in self.signals] == twin.signals
