"""Deciding what a prune does with each pack. Pure.

A pack that no snapshot needs is marked for deletion. If more than a set share of a pack is unneeded, its
needed chunks are copied to a new pack, and then it is marked too. A later prune deletes a marked pack once a
waiting time (the grace period) is over and none of it is needed. If nobody else uses the repository, packs
can be deleted without marking and waiting.

A snapshot finds its packs through stored lists, its *locations*, which are never updated. So a pack that they
name is copied only on request. If most of such a pack is unneeded it is *retired*: takes stop reusing it, so
it goes with the snapshots that need it.

A mark is never taken back, because another prune may be about to delete the pack. If a snapshot needs chunks
that only a marked pack has, they are copied to a new one.

A chunk that a live (unmarked) pack also has is not needed in a marked pack.

Young packs are left alone, because their take may still commit. A pack is spared for the whole grace period
if its take has not indexed it, or only provisionally (`PackInfo.interim`). Others are spared for an hour.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import Enum

RETIRE_BELOW = 0.25
"""The needed share of a pack below which it is retired. The next take stores that share again, so this also
limits what retiring costs.
"""


class PackState(Enum):
    """Whether a pack is marked for deletion, and whether it may be deleted yet."""

    LIVE = "live"
    MARKED = "marked"
    DUE = "due"
    """The pack was marked for deletion so long ago that no running take can still rely on it. It may be
    deleted now, unless a snapshot needs it.
    """


@dataclass(frozen=True, slots=True)
class PackInfo:
    """What a prune knows about one existing pack."""

    digest: str
    size: int
    """The size of the pack object in bytes."""
    age: float
    """Seconds since it was stored, by the store's clock."""
    state: PackState
    stored: int | None
    """The stored size of all the pack's chunks, in bytes. None if the pack is not in the chunk index, because
    its take still runs or has died.
    """
    needed: int
    """The stored size in bytes of the pack's chunks that snapshots need. Of a chunk that is in several
    packs, each tree needs only one copy, preferably in a pack that is not marked for deletion.
    """
    interim: bool = False
    """Whether the pack was entered in the chunk index by a take that has not finished: it still runs, or has
    died. That take may yet commit a snapshot that needs the pack, so a prune spares it for longer.
    """
    located: bool = False
    """Whether a snapshot that is kept finds the pack through its locations."""


@dataclass(frozen=True)
class PruneLimits:
    grace: float
    """Seconds between marking an object for deletion and deleting it. A take that lasts longer may lose its
    snapshot.
    """
    settled: float
    """How old, in seconds, a pack that its take has finished indexing must be before a prune acts on its
    unneeded chunks. A younger pack is left alone, because the take may be about to commit a snapshot that
    needs them. If a take commits later still, the prune's work is wasted, but nothing is lost.
    """
    most_unused: float
    """The share of a pack, 0 to 1, that may be unneeded before its needed chunks are copied to a new pack."""
    at_once: bool = False
    """Whether unneeded packs are deleted immediately, instead of being marked for a later prune. Only when
    nobody else uses the repository.
    """
    repack_located: bool = False
    """Whether `most_unused` also applies to the packs that locations name."""


@dataclass
class PrunePlan:
    """The packs, grouped by what a prune does with them."""

    delete: list[PackInfo] = field(default_factory=list)
    mark: list[PackInfo] = field(default_factory=list)
    copy: list[PackInfo] = field(default_factory=list)
    """Packs whose needed chunks are copied to new packs. Those not yet marked for deletion are then
    marked.
    """
    retire: list[PackInfo] = field(default_factory=list)
    """Packs that stay for the snapshots that need them, but that takes should not reuse."""
    waiting: list[PackInfo] = field(default_factory=list)
    """Packs that an earlier prune marked for deletion too recently to delete them yet: a running take may
    still rely on them.
    """
    fresh_bytes: int = 0
    """Size of chunks that no snapshot needs, in packs so new that a take may still rely on them."""


def plan_prune(packs: Iterable[PackInfo], limits: PruneLimits) -> PrunePlan:
    """Decide what to do with each pack. Packs in none of the plan's lists stay as they are."""
    plan = PrunePlan()
    for pack in packs:
        if pack.state is PackState.LIVE:
            _plan_live_pack(plan, pack, limits)
        elif pack.needed:  # a mark is never taken back, so the needed chunks must move
            plan.copy.append(pack)
        elif pack.state is PackState.DUE:
            plan.delete.append(pack)
        else:
            plan.waiting.append(pack)
    return plan


def _plan_live_pack(plan: PrunePlan, pack: PackInfo, limits: PruneLimits) -> None:
    """Add to `plan` what happens to a pack that is not marked for deletion."""
    # A young pack stays, because its take may still commit a snapshot that needs it.
    is_unfinished = pack.stored is None or pack.interim
    spared_seconds = limits.grace if is_unfinished else min(limits.settled, limits.grace)
    if pack.age < spared_seconds:
        if pack.stored is not None:
            plan.fresh_bytes += pack.stored - pack.needed
        return

    if not pack.needed:
        if limits.at_once:
            plan.delete.append(pack)
        else:
            plan.mark.append(pack)
        return

    if pack.stored is None:  # not in the index, so its unneeded share is unknown
        return
    unneeded_bytes = pack.stored - pack.needed
    if unneeded_bytes > limits.most_unused * pack.stored:
        # Locations are never updated, so a pack that they name is copied only on request.
        if limits.repack_located or not pack.located:
            plan.copy.append(pack)
        elif pack.needed < RETIRE_BELOW * pack.stored:
            plan.retire.append(pack)
