"""The judgement, on simulated trainings: a collective ends when its last rank has arrived."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from random import Random
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from cw_snapshot.coordinator.diagnostics.links import stragglers
from cw_snapshot.coordinator.diagnostics.links.straggler_rules import (
    CollectiveMark,
    CommunicatorTimes,
    LaneStats,
    LinkEnd,
    RankId,
    Straggler,
    find_straggler,
)

WORLD = [range(8)]
MESH = [range(4), range(4, 8), *([i, i + 4] for i in range(4))]
"""Tensor parallel within each node, then data parallel across them."""


def train(
    comms: Sequence[Sequence[int]],
    pace: Callable[[int, int], float] = lambda _rank, _step: 1,
    *,
    seed: int = 0,
    noise: float = 0.03,
    steps: int = 60,
) -> list[CommunicatorTimes]:
    random = Random(seed)  # noqa: S311
    now = {rank: 0.0 for comm in comms for rank in comm}
    offset = {rank: random.uniform(0, 1e6) for rank in now}
    marks = [{rank: {0: CollectiveMark(offset[rank], 0)} for rank in comm} for comm in comms]
    for step in range(steps):
        for rank in now:
            now[rank] += pace(rank, step) * random.lognormvariate(0, noise)
        for comm in marks:
            end = max(now[rank] for rank in comm) + 0.05
            for rank, own in comm.items():
                own[step + 1] = CollectiveMark(offset[rank] + end, own[step].inside + end - now[rank])
                now[rank] = end
    return [
        CommunicatorTimes(len(comm), {RankId(r, f"n{r // 4}", r): own for r, own in comm.items()})
        for comm in marks
    ]


def slow(*ranks: int, since: int = 0) -> Callable[[int, int], float]:
    return lambda rank, step: 1.4 if rank in ranks and step >= since else 1


@pytest.mark.parametrize("comms", [WORLD, MESH])
@pytest.mark.parametrize(
    ("ranks", "expected"),
    [
        ((), ("none", None, None)),
        ((5,), ("rank", "n1", 5)),
        ((4, 5, 6, 7), ("node", "n1", None)),
        ((1, 6), ("unknown", None, None)),
    ],
)
def test_who_is_named(comms: list[range], ranks: tuple[int, ...], expected: tuple[object, ...]) -> None:
    for seed in range(10):
        verdict = find_straggler(train(comms, slow(*ranks), seed=seed), [])
        assert (verdict.kind, verdict.node, verdict.rank) == expected, seed


@pytest.mark.parametrize("noise", [0.1, 0.4, 1.5])
@pytest.mark.parametrize("comms", [[range(2)], [range(3)], MESH])
def test_equal_ranks_name_nobody(comms: list[range], noise: float) -> None:
    for seed in range(150):
        assert find_straggler(train(comms, seed=seed, noise=noise, steps=20 + seed % 40), []).node is None, (
            seed
        )


@pytest.mark.parametrize(("stall", "kind"), [(9, "none"), (300, "unknown")])
def test_one_long_stall_names_nobody(stall: float, kind: str) -> None:
    assert (
        find_straggler(train(WORLD, lambda rank, step: stall if (rank, step) == (0, 20) else 1), []).kind
        == kind
    )


def long_steps(step: float, start: float, end: float) -> Straggler:
    """Rank 1 loads data for 40% of each step. Then come 32 collectives in which the ranks are equal."""
    marks: dict[RankId, dict[int, CollectiveMark]] = {RankId(r, f"n{r}", r): {} for r in (0, 1)}
    for number in range(int(end / step + 1) * 32):
        steps, part = divmod(number, 32)
        if start <= (at := step * (steps + 0.4 + 0.6 * part / 32)) <= end:
            for rank, own in marks.items():
                own[number] = CollectiveMark(at, 0 if rank.number else 0.4 * step * steps)
    return find_straggler([CommunicatorTimes(2, marks)], [])


def test_the_only_wait_of_a_long_step_is_not_overlooked() -> None:
    assert long_steps(40, 20, 80).kind == "unknown"


@pytest.mark.parametrize("step", [1, 7, 13, 23])
def test_a_watch_keeps_naming_a_rank_with_long_steps(monkeypatch: pytest.MonkeyPatch, step: float) -> None:
    now = 0
    monkeypatch.setattr(stragglers, "time", SimpleNamespace(monotonic=lambda: now))
    monkeypatch.setattr(
        stragglers, "recent_straggler", lambda _job, _cluster, s: long_steps(step, now - s, now)
    )
    watch, kinds = stragglers.StragglerMonitor(Mock(), Mock()), []
    while now < 100 * step:
        now += 10
        if (kind := watch.check().kind) != "unknown":
            kinds.append(kind)
    assert kinds[-3:] == ["node"] * 3


def test_a_rank_that_became_slow() -> None:
    assert find_straggler(train(WORLD, slow(2, since=28)), []).rank == 2


def test_a_job_without_nodes_has_only_ranks() -> None:
    (group,) = train([range(2)], slow(1))
    here = CommunicatorTimes(2, {rank._replace(node="-"): own for rank, own in group.marks.items()})
    assert find_straggler([here], []).evidence[0].startswith("rank 0 waited")


def test_too_little_is_unknown() -> None:
    (group,) = train(WORLD, slow(2))
    for groups in ([], [replace(group, size=9)], train(WORLD, slow(2), steps=5)):
        assert find_straggler(groups, []).kind == "unknown"


def test_equal_ranks_within_each_node_clear_no_node() -> None:
    pace = slow(4, 5, 6, 7)
    assert find_straggler(train(MESH, pace)[:2] + train(MESH, pace, steps=5)[2:], []).kind == "unknown"


def ring(*slowed: str, nics: int = 2, **changes: float) -> list[LaneStats]:
    """:param slowed: the senders of the slow lanes."""
    ends = [
        (LinkEnd(f"n{i}", f"eth{k}"), LinkEnd(f"n{(i + 1) % 4}", f"eth{k}"))
        for i in range(4)
        for k in range(nics)
    ]
    lanes = [LaneStats(source, target, 20, 0.5, 1e9, 5e-4) for source, target in ends]
    changes = {"rate": 1e7, "chunk_seconds": 5e-2} | changes
    return [replace(lane, **changes) if str(lane.source) in slowed else lane for lane in lanes]


def test_a_link_has_a_node_only_if_its_slow_end_is_known() -> None:
    one, both = find_straggler([], ring("n1:eth1")), find_straggler([], ring("n0:eth1", "n1:eth1"))
    assert (one.kind, one.link, one.node) == ("link", "n1:eth1 -> n2:eth1", None)
    assert (both.kind, both.link, both.node) == ("link", "n1:eth1", "n1")


@pytest.mark.parametrize("change", [{"busy": 0.01}, {"samples": 1}, {"chunk_seconds": 5e-4}, {"rate": 1e9}])
def test_links_that_only_seem_slow(change: dict[str, float]) -> None:
    assert find_straggler(train(WORLD), ring("n1:eth1", **change)).kind == "none"


def test_an_only_link_is_blamed_only_if_the_ranks_are_equal() -> None:
    lanes = ring("n1:eth0", nics=1)
    kinds = [find_straggler(groups, lanes).kind for groups in ([], train(WORLD), train(WORLD, slow(5)))]
    assert kinds == ["unknown", "link", "rank"]


def test_an_untimed_communicator_clears_nobody_and_hides_no_slow_rank() -> None:
    def verdict(*late: int) -> Straggler:
        [timed] = train(WORLD, slow(*late))
        return find_straggler(
            [timed, CommunicatorTimes(8, {rank: {} for rank in timed.marks}, timed=False)], []
        )

    assert verdict().kind == "unknown" and "all-to-all" in verdict().evidence[0]
    assert (verdict(5).kind, verdict(5).rank) == ("rank", 5)
