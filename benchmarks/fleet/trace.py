"""Seeded jobs like those of a shared training cluster: most have one GPU and end within an hour, a few are
large or run for weeks, and a few owners have most of them. The shares are our own round figures.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from random import Random

_GPU_SHARES = {1: 60, 2: 10, 4: 8, 8: 18, 16: 3, 64: 1}
_MEDIAN_SECONDS = 1800
_SPREAD = 2.0
"""The standard deviation of the logarithm of the duration."""
_OWNERS = 200
BYTES_OF_GPU = 30 << 30
TAKE_SECONDS = 40


@dataclass(frozen=True, slots=True)
class TraceJob:
    gpus: int
    seconds: float
    uid: int
    succeeds: bool

    @property
    def node_count(self) -> int:
        return math.ceil(self.gpus / 8)


def draw(random: Random) -> TraceJob:
    return TraceJob(
        gpus=random.choices(list(_GPU_SHARES), list(_GPU_SHARES.values()))[0],
        seconds=random.lognormvariate(math.log(_MEDIAN_SECONDS), _SPREAD),
        uid=1000 + int(_OWNERS ** random.random()),
        succeeds=random.random() < 0.7,
    )
