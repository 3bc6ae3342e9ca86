"""The search for the end of a step, against ranks that run in any order."""

from __future__ import annotations

import random
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import pytest

from cw_snapshot.coordinator.protocol.nic_choice import QuiesceRounds
from cw_snapshot.coordinator.protocol.quiesce import QuiesceSearch
from cw_snapshot.same_step.between_steps.allocator import free_blocks
from cw_snapshot.same_step.between_steps.step_ends import OptimizerTurns
from cw_snapshot.snapshot.gpu.nccl.control import validate_status

CALLS = 3
"""In each step."""
COMM = "0" * 16


@dataclass
class ModelRank:
    """It begins a call only when all ranks have begun the previous call."""

    rank: int
    alone: int
    with_nccl: bool
    calls: int = CALLS
    steps: int = 1
    sought: bool = False
    stands: bool = False

    def advance(self, ranks: list[ModelRank]) -> None:
        if self.stands or any(other.calls < self.calls for other in ranks):
            return
        if self.calls == (self.steps + 1) * CALLS:
            self.steps += 1
            self.stands = self.sought
        else:
            self.calls += 1

    def report(self, world: int) -> Any:
        status = {
            "pid": 10 + self.rank,
            "busy": False,
            "comms": [{"id": COMM, "rank": self.rank, "size": world}] * self.with_nccl,
            "counts": {COMM: self.calls} if self.with_nccl else {},
            "steps": {"number": self.steps + self.alone, "longest_ms": 1000, "stands": self.stands},
        }
        return {"seeking": {"wanted": True, "ranks": [status]}}


def rounds(seconds: float = 60) -> QuiesceRounds:
    return QuiesceRounds(QuiesceSearch(timedelta(1), timedelta(1)), timedelta(seconds=seconds))


@pytest.mark.parametrize(("with_nccl", "most_alone"), [(True, 0), (True, 50), (False, 0)])
def test_all_ranks_stand_at_the_same_step_soon(with_nccl: bool, most_alone: int) -> None:
    for seed in range(200):
        chance, search = random.Random(seed), rounds()  # noqa: S311
        ranks = [ModelRank(rank, chance.randint(0, most_alone), with_nccl) for rank in range(4)]

        def run(chance: random.Random = chance, ranks: list[ModelRank] = ranks) -> None:
            for one in chance.choices(ranks, k=chance.randrange(8)):
                one.advance(ranks)

        for _ in range(chance.randrange(30)):
            run()
        begun = max(one.steps for one in ranks)
        for _ in range(1000):
            replies: Any = search({str(one.rank): one.report(4) for one in ranks}, 0.0)
            if replies["0"]["step"] != "seek":
                break
            for one in ranks:
                (order,) = replies[str(one.rank)]["values"]
                one.sought = True
                one.stands &= order.get("pass") != one.steps + one.alone
                run()
        assert replies["0"] == {"step": "sought", "why": []}, seed
        assert {(one.stands, one.steps) for one in ranks} == {(True, ranks[0].steps)}, seed
        assert ranks[0].steps <= begun + 5, seed


@pytest.mark.parametrize(("setting", "limit"), [(60, 5), (3, 3)])
def test_the_search_ends_after_three_steps_or_the_setting(setting: int, limit: int) -> None:
    search, reports = rounds(setting), {"n1": ModelRank(0, 0, True).report(1)}
    assert [search(reports, now)["n1"]["step"] for now in (100, 100 + limit)] == ["seek"] * 2
    reply: Any = search(reports, 100.1 + limit)["n1"]
    assert reply["why"][1] == "n1 pid 10 is within a step, or does not train"


def test_a_large_job_waits_for_a_late_node() -> None:
    search = rounds()
    reports = {f"n{rank}": ModelRank(rank, 0, True).report(2048) for rank in range(2048)}
    assert [search(reports, now)["n1"]["step"] for now in (0, 10, 10.1)] == ["seek", "seek", "sought"]


def test_a_rank_without_steps_ends_it_at_once() -> None:
    ours, stepless = (ModelRank(rank, 0, True).report(2) for rank in range(2))
    del stepless["seeking"]["ranks"][0]["steps"]
    replies: Any = rounds()({"n1": ours, "n2": stepless}, 0)
    assert replies["n1"]["why"][0].startswith("n2 pid 11 has made no step")


def test_a_job_can_not_answer_any_steps() -> None:
    status = {"version": 1, "state": "", "why": "", "busy": False, "verbs": False}
    status |= {"comms": [], "counts": {}, "refusals": []}
    steps = dict.fromkeys(("number", "longest_ms", "before", "after", "live"), 1)
    good: dict[str, object] = {**steps, "stands": True, "trimmed": False, "failure": ""}
    assert validate_status({**status, "steps": good})["steps"] == good
    for bad in ({}, [], {**good, "number": "1\ndown"}, {**good, "longest_ms": 10**400}):
        with pytest.raises(ValueError, match="does not understand"):
            validate_status({**status, "steps": bad})


@pytest.mark.parametrize(
    ("steps", "ends"), [("aaa", "aaa"), ("ababab", "a..b.b"), ("abababcacac", "a..b.b..c.c")]
)
def test_the_last_of_several_optimizers_ends_a_step(steps: str, ends: str) -> None:
    turns = OptimizerTurns()
    assert "".join(one if turns.ends_step(ord(one)) else "." for one in steps) == ends


def test_only_free_blocks_of_the_default_pool_are_zeroed() -> None:
    def segment(kind: str, pool: tuple[int, int], **blocks: int) -> dict[str, Any]:
        listed = [{"state": state, "size": size} for state, size in blocks.items()]
        return {"device": 1, "stream": 7, "segment_type": kind, "segment_pool_id": pool, "blocks": listed}

    segments = [
        segment("small", (0, 0), active_allocated=1 << 19, inactive=3 << 19),
        segment("large", (0, 0), active_pending_free=4 << 20, inactive=16 << 20),
        segment("large", (0, 1), inactive=20 << 20),
    ]
    assert free_blocks(segments) == {1: [(16 << 20, 7), (1 << 20, 7), (1 << 19, 7)]}


def test_one_node_that_does_not_allow_it_ends_the_search_for_all() -> None:
    reports = {f"n{rank}": ModelRank(rank, 0, with_nccl=True).report(2) for rank in range(2)}
    reports["n1"]["seeking"] |= {"wanted": False, "obstacle": "it has no verdict"}
    replies = rounds()(reports, 0).values()
    assert [(reply["step"], reply["why"]) for reply in replies] == [("sought", ["n1: it has no verdict"])] * 2
