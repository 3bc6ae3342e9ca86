"""Brief reports lead to the targets that the rule gives for whole statuses."""

from __future__ import annotations

import copy
import random
from datetime import timedelta

import pytest

from cw_snapshot.coordinator.protocol.brief_statuses import StatusReporter
from cw_snapshot.coordinator.protocol.nic_choice import QuiesceRounds
from cw_snapshot.coordinator.protocol.quiesce import QuiesceSearch, raise_targets, unreached_targets


def rank_status(rank: int) -> dict:
    comms = [{"id": "W", "rank": rank, "size": 6}, {"id": f"P{rank % 2}", "rank": rank // 2, "size": 3}]
    return {"pid": rank, "busy": False, "comms": comms, "counts": {"W": 1}}


def change(status: dict, dice: random.Random) -> None:
    """Make a call, perhaps the first of its key, or destroy a communicator."""
    comm = dice.choice(status["comms"])
    key = dice.choice([comm["id"], f"{comm['id']}:{comm['rank']}:{(comm['rank'] + 1) % comm['size']}"])
    counts = [*status["counts"].items(), (key, status["counts"].get(key, 0) + 1)]
    status["counts"] = dict(reversed(dict(counts).items()))
    if dice.random() < 0.03:
        del status["comms"][1:]
        status["counts"] = {key: count for key, count in counts if key.startswith("W")}


@pytest.mark.parametrize("seed", range(10))
def test_random_calls_on_three_nodes(seed: int) -> None:
    dice = random.Random(seed)  # noqa: S311
    ranks = [rank_status(rank) for rank in range(6)]
    ranks[seed % 6]["busy"] = True
    trees = {"a": ranks[:2], "b": ranks[2:4], "c": ranks[4:]}
    rounds = QuiesceRounds(QuiesceSearch(timedelta(1), timedelta(1)))
    seeking = {name: {"seeking": {"wanted": False, "ranks": own}} for name, own in trees.items()}
    assert rounds(copy.deepcopy(seeking), 0)["a"]["step"] == "sought"
    reporters = {name: StatusReporter(own) for name, own in trees.items()}
    targets = {}
    brief = []
    for _ in range(40):
        reports = {name: reporters[name].report(copy.deepcopy(own)) for name, own in trees.items()}
        brief += [name for name, report in reports.items() if "statuses" not in report]
        replies = rounds(reports, 0).values()
        targets = raise_targets(targets, ranks)
        assert {reply["step"] for reply in replies} == {"target"}
        assert [own for reply in replies for own in reply["values"]] == unreached_targets(targets, ranks)
        change(dice.choice(ranks), dice)
    assert len(brief) > 90
