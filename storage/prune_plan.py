"""What a prune does with each pack. Pure.

A pack that no snapshot needs is condemned; one of which little is needed is copied, then condemned.
What was condemned is never taken back, because another prune may be about to delete it: if a snapshot
needs chunks of it that no sound pack has, they are copied, too. It is deleted by a later run, when its
grace is over and nothing is needed of it. Where nobody else uses the repository it need not be condemned.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import Enum


class Standing(Enum):
    """Whether a pack was condemned, and whether it may be deleted."""

    SOUND = "sound"
    CONDEMNED = "condemned"
    DUE = "due"
    """Condemned, and the grace is over."""


@dataclass(frozen=True)
class PackFacts:
    """One pack that is there."""

    digest: str
    size: int
    """Bytes of the object."""
    age: float
    """Seconds since it was stored, by the store's clock."""
    standing: Standing
    stored: int | None
    """Bytes of all its chunks, or None if no index names it: its take still runs, or has died."""
    needed: int
    """Bytes of the chunks that snapshots need and that no better pack has."""
    interim: bool = False
    """An interim index names it: its take still runs, or has died."""


@dataclass(frozen=True)
class PruneLimits:
    grace: float
    """Seconds between condemning and deleting. A take that lasts longer may lose its snapshot."""
    settled: float
    """Seconds after which the take that has written an indexed pack has made its commit, most likely. If
    not, a copy is made in vain; nothing is lost."""
    most_unused: float
    """The part of a pack, 0 to 1, that may be unneeded without its being copied."""
    at_once: bool = False
    """Nobody else uses the repository, and nobody wants to wait: what is not needed is deleted."""


@dataclass
class PrunePlan:
    """Packs by what happens to them."""

    delete: list[PackFacts] = field(default_factory=list)
    condemn: list[PackFacts] = field(default_factory=list)
    copy: list[PackFacts] = field(default_factory=list)
    """What is needed of them is copied. Those that are sound are condemned then."""
    waiting: list[PackFacts] = field(default_factory=list)
    """Condemned before, and their grace is not over."""
    fresh_bytes: int = 0
    """Of chunks that no snapshot needs, in packs so new that a take may still rely on them."""


def plan_prune(packs: Iterable[PackFacts], limits: PruneLimits) -> PrunePlan:
    """Decide for each pack; those in no list stay as they are."""
    plan = PrunePlan()
    for pack in packs:
        unfinished = pack.stored is None or pack.interim
        if pack.standing is not Standing.SOUND:
            if pack.needed:
                plan.copy.append(pack)
            elif pack.standing is Standing.DUE:
                plan.delete.append(pack)
            else:
                plan.waiting.append(pack)
        elif pack.age < (limits.grace if unfinished else min(limits.settled, limits.grace)):
            plan.fresh_bytes += 0 if pack.stored is None else pack.stored - pack.needed
        elif not pack.needed:
            (plan.delete if limits.at_once else plan.condemn).append(pack)
        elif pack.stored is not None and pack.stored - pack.needed > limits.most_unused * pack.stored:
            plan.copy.append(pack)
    return plan
