"""The plan, from reports that are written by hand."""

from __future__ import annotations

import random

import pytest

from cw_snapshot.same_step.plan import (
    LiveRank,
    RollbackNeededError,
    make_plan,
    needed_groups,
    neighbours_of_all,
    nodes_of,
    tensor_without_replica,
)
from cw_snapshot.same_step.slot import VersionStamp


def report(rank, mirrored, world, *, step=20, at_gate=False, stops=(), unusable="", shards=lambda rank: [0]):
    def journal(of):
        prints = [(n, [n + shard for shard in shards(of)]) for n in (19, 20)]
        return {"rank": of, "stops": list(stops), "fingerprints": prints}

    state = {"world": world, "step": step, "at_gate": at_gate, "unusable": unusable}
    return {**state, "own": journal(rank), "mirrored": journal(mirrored)}


def test_each_shard_comes_from_its_replica():
    plan = make_plan([report(rank, rank + 2, 4, shards=lambda of: [of % 2]) for rank in (0, 1)])
    assert [needed_groups(plan, rank) for rank in range(4)] == [[0], [1], [0], [1]]


def test_a_rank_without_a_whole_replica_gets_each_parameter_from_another_donor():
    shards = [[0, 0], [1, 1], [0, 1]].__getitem__
    plan = make_plan([report(0, 2, 3, shards=shards), report(1, 0, 3, shards=shards)])
    assert plan["sources"] == {"2": [0, 1]}


@pytest.mark.parametrize(("at_gate", "donors"), [(False, [1]), (True, [0, 1])])
def test_a_survivor_that_is_a_step_behind_is_a_donor_if_it_can_finish_it(at_gate, donors):
    behind = report(0, 2, 3, step=19, at_gate=at_gate)
    plan = make_plan([behind, report(1, 0, 3, stops=[(12, "it saves"), (21, "too late")])])
    assert (plan["start"], plan["target"], plan["donors"]) == (12, 20, donors)


@pytest.mark.parametrize(
    ("survivor", "reason"),
    [
        (report(0, 2, 3), "the journal of rank 1 was lost"),
        (report(0, 1, 2, shards=lambda of: [of]), "no survivor has a replica of parameter 0 of rank 1"),
        (report(0, 1, 2, stops=[(20, "it saves")]), "step 20 can't be skipped: it saves"),
        (report(0, 1, 2, unusable="it hangs"), "rank 0: it hangs"),
        (report(0, 1, 2, step=3), "first steps"),
    ],
)
def test_reasons_for_a_rollback(survivor, reason):
    with pytest.raises(RollbackNeededError, match=reason):
        make_plan([survivor])


@pytest.mark.parametrize("seed", range(20))
def test_every_journal_is_mirrored_on_another_node_however_ranks_are_placed(seed):
    draw = random.Random(seed)  # noqa: S311
    sizes = [draw.randint(1, 8) for _ in range(draw.randint(1, 5))]
    nodes = [node for node, size in enumerate([*sizes, max(sizes)]) for _ in range(size)]
    draw.shuffle(nodes)
    for rank, node in enumerate(nodes):
        mirror, _ = neighbours_of_all(nodes)[rank]
        assert nodes[mirror] != node
        assert neighbours_of_all(nodes)[mirror][1] == rank


def test_a_journal_is_not_mirrored_in_another_pod_of_the_same_machine():
    pods = [(machine, pod) for machine in (7, 8) for pod in range(4)]
    assert all(pods[neighbours_of_all(nodes_of(pods))[rank][0]][0] != pods[rank][0] for rank in range(8))
    assert nodes_of([(7, 1), (7, 1), (7, 2)]) == [1, 1, 2]


@pytest.mark.parametrize("seed", range(30))
def test_the_plan_made_beforehand_agrees_with_the_plans_after_each_death(seed):
    dice, world = random.Random(seed), 4  # noqa: S311
    shards = [[dice.randrange(2 + seed % 2) for _ in range(2)] for _ in range(world)]
    survives = True
    for dead in range(world):
        reports = [
            report(r, (r - 1) % world, world, shards=shards.__getitem__) for r in range(world) if r != dead
        ]
        try:
            make_plan(reports)
        except RollbackNeededError:
            survives = False
    ranks = [LiveRank(rank, f"n{rank}", (rank - 1) % world, str(shards[rank])) for rank in range(world)]
    assert (tensor_without_replica(ranks, {str(one): one for one in shards}) is None) == survives


@pytest.mark.parametrize(("ranks_with_version", "target", "donors"), [((0, 1), 17, []), ((0,), 20, [0])])
def test_a_replica_is_used_only_if_the_mirror_lacks_a_version(ranks_with_version, target, donors):
    survivor = report(0, 1, 2)
    for journal in ("own", "mirrored"):
        survivor[journal]["tokens"] = [(17, 99)]
    plan = make_plan([survivor], [VersionStamp(rank, 17, 99) for rank in ranks_with_version])
    assert (plan["target"], plan["donors"]) == (target, donors)
