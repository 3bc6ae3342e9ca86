"""Deciding what a prune does with each pack. Pure.

A pack that no snapshot needs is marked for deletion. A mostly unneeded pack is repacked, then marked. A mark
is never taken back, because another prune may be about to delete the pack: if a snapshot needs chunks that
only a marked pack has, they are copied to a new one. A later run deletes the pack once its grace period is
over and none of it is needed. If nobody else uses the repository, marking can be skipped.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import Enum


class PackState(Enum):
    """Whether a pack is marked for deletion, and whether it may be deleted yet."""

    LIVE = "live"
    MARKED = "marked"
    DUE = "due"
    """The pack is marked for deletion, and its grace period is over."""


@dataclass(frozen=True)
class PackInfo:
    """What a prune knows about one existing pack."""

    digest: str
    size: int
    """The size of the pack object in bytes."""
    age: float
    """Seconds since it was stored, by the store's clock."""
    state: PackState
    stored: int | None
    """The stored size of all its chunks. None if no index names the pack, because its take still runs or has
    died.
    """
    needed: int
    """The stored size of its chunks that snapshots need and that no more reliable pack has."""
    interim: bool = False
    """Whether only an interim index names the pack, because its take still runs or has died."""


@dataclass(frozen=True)
class PruneLimits:
    grace: float
    """Seconds between marking and deleting. A take that lasts longer may lose its snapshot."""
    settled: float
    """Seconds after which the take that wrote an indexed pack has most likely committed. If not, a copy is
    wasted, but nothing is lost."""
    most_unused: float
    """The share of a pack, 0 to 1, that may be unneeded before it is copied."""
    at_once: bool = False
    """Delete unneeded packs immediately: nobody else uses the repository, and no grace is wanted."""


@dataclass
class PrunePlan:
    """The packs, grouped by what a prune does with them."""

    delete: list[PackInfo] = field(default_factory=list)
    mark: list[PackInfo] = field(default_factory=list)
    copy: list[PackInfo] = field(default_factory=list)
    """Packs whose needed chunks are copied to new packs. Those not yet marked for deletion are then
    marked.
    """
    waiting: list[PackInfo] = field(default_factory=list)
    """Packs that an earlier run marked for deletion, and whose grace period is not over."""
    fresh_bytes: int = 0
    """Size of chunks that no snapshot needs, in packs so new that a take may still rely on them."""


def plan_prune(packs: Iterable[PackInfo], limits: PruneLimits) -> PrunePlan:
    """Decide what to do with each pack. Packs in none of the plan's lists stay as they are."""
    plan = PrunePlan()
    for pack in packs:
        unfinished = pack.stored is None or pack.interim
        if pack.state is not PackState.LIVE:
            if pack.needed:
                plan.copy.append(pack)
            elif pack.state is PackState.DUE:
                plan.delete.append(pack)
            else:
                plan.waiting.append(pack)
        elif pack.age < (limits.grace if unfinished else min(limits.settled, limits.grace)):
            plan.fresh_bytes += 0 if pack.stored is None else pack.stored - pack.needed
        elif not pack.needed:
            (plan.delete if limits.at_once else plan.mark).append(pack)
        elif pack.stored is not None and pack.stored - pack.needed > limits.most_unused * pack.stored:
            plan.copy.append(pack)
    return plan
