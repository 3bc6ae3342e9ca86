"""What a seed chooses: which nodes are late in which phase of each take, and whose upload fails. Pure.

The faults are drawn for 2,048 nodes, and then given to the few that the simulation has.
"""

from __future__ import annotations

import random
from dataclasses import dataclass
from typing import Literal

from cw_snapshot.coordinator.protocol.barrier import NCCL_TAKE, TAKE
from tests.support.simulation.plan import Plan, Setup

REAL_NODES = 2048
TAKES = 5
START = "start"
"""The command's questions before the first phase."""
_NODES = 6
_CHANCE = 1 / 1000
_MOST_SECONDS = 5.0


@dataclass(frozen=True)
class Delay:
    phase: str
    node: str
    seconds: float
    kind: Literal["stall", "work"]
    """Whether the node's agent and worker stand still, or criu, the driver or the ranks take longer."""


@dataclass(frozen=True)
class TakeFaults:
    delays: tuple[Delay, ...]
    failed_uploads: tuple[str, ...]


@dataclass(frozen=True)
class LatePlan(Plan):
    gpu: bool
    takes: tuple[TakeFaults, ...]


def late_plan(story: str, seed: int) -> LatePlan:
    gpu = story == "late-gpu"
    chance = random.Random(seed)  # noqa: S311

    def struck_nodes() -> tuple[str, ...]:
        count = sum(chance.random() < _CHANCE for _ in range(REAL_NODES))
        return tuple(f"n{number + 1}" for number in chance.sample(range(_NODES), min(count, _NODES)))

    def take() -> TakeFaults:
        delays = tuple(
            Delay(str(phase), node, chance.uniform(0, _MOST_SECONDS), chance.choice(("stall", "work")))
            for phase in (START, *(NCCL_TAKE if gpu else TAKE))
            for node in struck_nodes()
        )
        return TakeFaults(delays, struck_nodes())

    return LatePlan(Setup(nodes=_NODES, trees=_NODES), (), gpu, tuple(take() for _ in range(TAKES)))
