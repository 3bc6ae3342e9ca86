"""The parts of a replay's plan that concern some ranks.

In a same-step recovery, the plan says whose tensors each restored rank gets (docs/internals/same-step.md).
Ranks with equal tensors form a *group*, and a *donor* is a survivor that can supply them. There are two
forms:

- A whole plan has lists for all ranks: `groups` and `tokens` by rank, the sorted `donors`, and `sources` by
  group. Only a plan that is `mirrored` uses the tokens, which identify the copies that `--mirror` has made.
- An *excerpt* leaves those empty. It has `parts` instead, with a `RankPlan` for each of some ranks.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable

from cw_snapshot.coordinator.protocol.messages.same_step import RankPlan, StoredReplayPlan


def parts_of(stored_plan: StoredReplayPlan, ranks: Iterable[int]) -> dict[int, RankPlan]:
    """Return what a plan or an excerpt says about these ranks. Those that it does not know are left out."""
    if "parts" in stored_plan:
        return {rank: stored_plan["parts"][str(rank)] for rank in ranks if str(rank) in stored_plan["parts"]}
    plan = stored_plan["plan"]
    parts: dict[int, RankPlan] = {}
    for rank in ranks:
        if not 0 <= rank < len(plan["groups"]):
            continue
        group = plan["groups"][rank]
        index = bisect_left(plan["donors"], rank)
        is_donor = plan["donors"][index : index + 1] == [rank]
        parts[rank] = {"group": group, "is_donor": is_donor, "sources": plan["sources"].get(str(group), [])}
        if plan.get("mirrored"):
            parts[rank]["token"] = plan["tokens"][rank]
    return parts


def excerpt_of(stored_plan: StoredReplayPlan, ranks: Iterable[int]) -> StoredReplayPlan:
    """Return a plan with only some ranks. Sending each node the whole plan would cost ranks times nodes."""
    plan = stored_plan["plan"].copy()
    plan.update({"groups": [], "donors": [], "sources": {}, "tokens": []})
    return {
        **stored_plan,
        "plan": plan,
        "parts": {str(rank): part for rank, part in parts_of(stored_plan, ranks).items()},
    }
