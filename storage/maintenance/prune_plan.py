"""What a prune does with each pack. Pure.

A pack that no snapshot needs is condemned. A mostly unneeded pack is copied, then condemned. Condemning is
final, because another prune may be about to delete the pack. If a snapshot needs chunks of it that no sound
pack has, they are copied too. A later run deletes the pack once its grace is over and none of it is needed.
If nobody else uses the repository, condemning can be skipped.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import Enum


class PackState(Enum):
    """Whether a pack was condemned, and whether it may be deleted."""

    SOUND = "sound"
    CONDEMNED = "condemned"
    DUE = "due"
    """Condemned, and the grace is over."""


@dataclass(frozen=True)
class PackInfo:
    """One existing pack."""

    digest: str
    size: int
    """Bytes of the object."""
    age: float
    """Seconds since it was stored, by the store's clock."""
    standing: PackState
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
    """Seconds after which the take that wrote an indexed pack has most likely committed. If not, a copy is
    wasted, but nothing is lost."""
    most_unused: float
    """The share of a pack, 0 to 1, that may be unneeded before it is copied."""
    at_once: bool = False
    """Delete unneeded packs immediately: nobody else uses the repository, and no grace is wanted."""


@dataclass
class PrunePlan:
    """Packs by what happens to them."""

    delete: list[PackInfo] = field(default_factory=list)
    condemn: list[PackInfo] = field(default_factory=list)
    copy: list[PackInfo] = field(default_factory=list)
    """Their needed chunks are copied. The sound ones are then condemned."""
    waiting: list[PackInfo] = field(default_factory=list)
    """Condemned before, and their grace is not over."""
    fresh_bytes: int = 0
    """Size of chunks that no snapshot needs, in packs so new that a take may still rely on them."""


def plan_prune(packs: Iterable[PackInfo], limits: PruneLimits) -> PrunePlan:
    """Decide for each pack; those in no list stay as they are."""
    plan = PrunePlan()
    for pack in packs:
        unfinished = pack.stored is None or pack.interim
        if pack.standing is not PackState.SOUND:
            if pack.needed:
                plan.copy.append(pack)
            elif pack.standing is PackState.DUE:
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
