"""The plan, from reports that are written by hand."""

from __future__ import annotations

import pytest

from cw_snapshot.same_step.plan import RollbackNeededError, make_plan


def report(rank, mirrored, *, step=20, stops=(), unusable="", shard=lambda rank: 0):
    def journal(of):
        return {"rank": of, "stops": list(stops), "fingerprints": [(n, [n + shard(of)]) for n in (19, 20)]}

    state = {"step": step, "unusable": unusable, "offsets": [100 + rank]}
    return {**state, "own": journal(rank), "mirrored": journal(mirrored)}


def test_each_shard_comes_from_its_replica():
    plan = make_plan([report(rank, rank + 2, shard=lambda of: of % 2) for rank in (0, 1)], 4)
    assert plan.sources == {0: [(0, 100)], 1: [(1, 101)], 2: [(0, 100)], 3: [(1, 101)]}


def test_a_survivor_that_is_still_at_the_gate_is_no_donor():
    plan = make_plan([report(0, 2, step=19), report(1, 0, stops=[(12, "it saves"), (21, "too late")])], 3)
    assert (plan.start, plan.target) == (12, 20)
    assert list(plan.sources.values()) == [[(1, 101)]] * 3


@pytest.mark.parametrize(
    ("survivor", "world", "reason"),
    [
        (report(0, 2), 3, "the journal of rank 1 has died"),
        (report(0, 1, shard=lambda of: of), 2, "no survivor has a replica of parameter 0 of rank 1"),
        (report(0, 1, stops=[(20, "it saves")]), 2, "step 20 can't be skipped: it saves"),
        (report(0, 1, unusable="it hangs"), 2, "rank 0: it hangs"),
        (report(0, 1, step=3), 2, "first steps"),
    ],
)
def test_reasons_for_a_rollback(survivor, world, reason):
    with pytest.raises(RollbackNeededError, match=reason):
        make_plan([survivor], world)
