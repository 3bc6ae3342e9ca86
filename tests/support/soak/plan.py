"""Draws the soak's episodes from a seed. The seed fixes what happens at which moment, but not the timing."""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import dataclass

_RECOVERY = ("at once", "loss seen", "survivors ended", "restore recorded", "tree rebuilt", "job resumed")
_TAKE = ("pause", "upload")
_MIGRATION = ("migration recorded", "pause", "tree rebuilt", "job resumed")

OPENINGS = {
    "node dies": _RECOVERY,
    "node dies unconfirmed": _RECOVERY,
    "node is cut off": _RECOVERY,
    "management network is cut": _RECOVERY,
    "policy takes": _TAKE,
    "operator takes": _TAKE,
    "operator migrates": _MIGRATION,
    "node is drained": _MIGRATION,
    "operator takes and stops": (*_TAKE, "survivors ended"),
}
"""How an episode may begin, each with the moments that follow, in their order."""

OVERLAPS = (
    "node dies",
    "node dies unconfirmed",
    "node reboots",
    "node is cut off briefly",
    "management network is cut briefly",
    "agent restarts",
    "leader is killed",
    "leader is killed with its commands",
    "etcd loses a member",
    "etcd is away",
    "repository is away",
    "operator takes",
    "operator recovers",
    "operator is killed",
)
"""What may happen at those moments."""


@dataclass(frozen=True)
class Step:
    moment: str
    action: str
    choice: int
    """Chooses the node or member, among those that the action can hit at that moment."""
    seconds: float
    """How long a brief fault lasts. Some last longer than the lease."""


def episodes(seed: int) -> Iterator[list[Step]]:
    """Yield episodes without end. Each opening comes once before any comes again."""
    dice = random.Random(seed)  # noqa: S311

    def step(moment: str, action: str) -> Step:
        return Step(moment, action, dice.randrange(60), round(dice.uniform(2, 20), 1))

    while True:
        for opening in dice.sample(list(OPENINGS), len(OPENINGS)):
            following = OPENINGS[opening]
            moments = sorted(dice.choices(following, k=dice.randint(1, 3)), key=following.index)
            yield [step("at once", opening), *(step(moment, dice.choice(OVERLAPS)) for moment in moments)]
