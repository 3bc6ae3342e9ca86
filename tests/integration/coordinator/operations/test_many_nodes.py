"""What a command costs each node does not grow with the job (P12), on the hollow nodes of the benchmark."""

from __future__ import annotations

import json
from collections import Counter

import pytest

from benchmarks.hollow.costs import StepCost
from benchmarks.hollow.run import isolated, run
from benchmarks.hollow.scenario import Scenario

pytestmark = pytest.mark.root


def costs_of(nodes: int, *steps: str, **options) -> list[StepCost]:
    costs = list(run(Scenario(nodes, ("run", *steps), **{"sockets": 16, **options})))
    assert [cost.failure for cost in costs] == [""] * (1 + len(steps))
    return costs


def least_of(cost: StepCost, name: str) -> int:
    return min(node[name] for node in cost.traffic if node.get(name))


def assert_equal_for_each_node(small: StepCost, large: StepCost) -> None:
    few = small.median_traffic()
    many = large.median_traffic()
    # This is sent at intervals, so its count depends on the machine's speed, and not on the job's size.
    del few["bytes others_advance"], many["bytes others_advance"]
    assert few["connections"] and few.keys() == many.keys()
    more_nodes = len(large.traffic) - len(small.traffic)
    for name, count in few.items():
        if name in ("bytes addresses", "bytes reply"):
            # The addresses of the nodes' NICs, and those of NCCL's roots in the last reply of the cut.
            assert many[name] - count < 32 * more_nodes, (small.step, name)
        elif name == "bytes question":
            # A communicator's root also sends its id. Most of 16 nodes have many roots, and few of 128.
            assert many[name] <= 1.03 * count  # ranks have more digits
            assert least_of(large, name) == pytest.approx(least_of(small, name), rel=0.03), small.step
        elif name == "bytes command rebuild":
            # In a larger job, a node has fewer of its connections with the one that moves.
            assert many[name] <= count
        elif name.startswith("bytes"):
            # Ranks and times have more digits.
            assert many[name] == pytest.approx(count, rel=0.03, abs=24), (small.step, name)
        else:
            assert many[name] == count, (small.step, name)


@pytest.mark.slow
def test_a_node_gets_the_same_calls_connections_and_bytes_among_16_and_128() -> None:
    steps = ("take", "recover")
    for small, large in zip(costs_of(16, *steps), costs_of(128, *steps), strict=True):
        assert_equal_for_each_node(small, large)


@pytest.mark.slow
def test_the_same_holds_for_a_job_that_has_moved() -> None:
    steps = ("ps", "take", "recover", "migrate", "take")
    # With its spares, the cluster stays below the size from which some calls take a second way, by relays.
    for small, large in zip(costs_of(16, *steps), costs_of(96, *steps), strict=True):
        assert_equal_for_each_node(small, large)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "step"), [("plain", "heal"), ("containers", "recover"), ("slurm", "recover")]
)
def test_the_process_that_restores_a_job_is_measured(kind: str, step: str) -> None:
    _, take, recovery = costs_of(6, "take", step, kind=kind)
    assert 0 < take.cpu_in_pause["coordinator"] < take.cpu_seconds["coordinator"]
    assert recovery.median_traffic()["calls Operate"] == 1
    assert 0 < recovery.cpu_until["plan"]["coordinator"] < recovery.cpu_until["complete"]["coordinator"]


@pytest.mark.slow
def test_late_nodes_and_failed_uploads_cost_no_second_pause() -> None:
    _, take = costs_of(8, "take", late_share=0.1, late_seconds=1, failing_share=0.5)
    assert Counter(take.faults) >= Counter({"late phases": 1, "failed uploads": 1})
    assert take.median_traffic()["calls Operate"] == 1


@pytest.mark.slow
def test_ps_asks_the_store_for_all_jobs_together() -> None:
    jobs = 60
    scenario = Scenario(jobs // 2, (), "slurm", sockets=0, patience=10)
    *_, line = isolated(scenario, "benchmarks.commands.fleet", str(jobs), str(10 * jobs))
    requests = {command: count for command, (_, _, count) in json.loads(line).items()}
    assert requests["ps"] < jobs and requests["ps --all"] < jobs
