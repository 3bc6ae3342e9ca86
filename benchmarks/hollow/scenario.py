"""What a run of the benchmark does, and the names and addresses of its nodes."""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path

JOB = "train"
SLURM_JOB = 1
COMMAND = ("torchrun", "--nproc-per-node", "8", "train.py")
RANKS = 8
NICS = 8
PORT = 7431
SCENARIO = "HOLLOW_SCENARIO"
"""The variable that has the scenario as JSON, in all processes of a run."""
FOLDER = Path("/run/hollow")
"""Holds all files of the cluster. A run has a /run of its own."""
_STEPS_WITH_SPARE = ("recover", "heal", "migrate")


@dataclass(frozen=True)
class Scenario:
    """The job, its faults, and the steps that are measured. The options of the benchmark explain each."""

    nodes: int
    steps: Sequence[str]
    kind: str = "plain"
    sockets: int = 2000
    late_share: float = 0.0
    late_seconds: float = 5.0
    failing_share: float = 0.0
    seed: int = 0
    patience: int = 50
    profiles: str = ""
    messages: str = ""
    """A folder that gets a file for each command: see `messages.py`."""

    @classmethod
    def current(cls) -> Scenario:
        return cls(**json.loads(os.environ[SCENARIO]))

    @property
    def lease(self) -> str:
        """The usual term times the patience, up to the longest one that the product allows."""
        return f"{min(30 * self.patience, 3600)}s"

    @property
    def cluster_size(self) -> int:
        """The job's nodes, and the spares that its steps need."""
        return self.nodes + sum(step in _STEPS_WITH_SPARE for step in self.steps)


def node_name(number: int) -> str:
    return f"n{number:04}"


@cache
def node_address(number: int, nic: int = 0) -> str:
    """Return an address of a node. All have one length, so that messages of jobs of any size compare."""
    return f"10.{nic}.{100 + number // 100}.{100 + number % 100}"
