"""Many more seeds of the simulation than the unit tests have time for."""

from collections import Counter

import pytest

from tests.support.simulation.pods.plan import pods_plan
from tests.support.simulation.seeds import require_success
from tests.support.simulation.slurm.plan import FIRST_GANG_SEED, slurm_plan
from tests.support.simulation.twins.hardware import (
    FAILURES,
    FIRST_HARDWARE_SEED,
    FIRST_SEED_WITH_HEALING,
    FREE,
    failure_of,
    has_unkind_habit,
)
from tests.support.simulation.twins.plan import FIRST_SEED_WITH_OVERLAPS, FIRST_SEED_WITH_ROWS

BATCH = 250
PLANS = {"slurm": slurm_plan, "pods": pods_plan}
TWIN_BATCHES = [
    *range(0, 500, BATCH),
    FIRST_SEED_WITH_ROWS,
    *range(FIRST_SEED_WITH_OVERLAPS, FIRST_SEED_WITH_OVERLAPS + 1250, BATCH),
]


@pytest.mark.soak
@pytest.mark.parametrize("first", range(0, 5000, BATCH))
def test_the_promises_hold(first: int) -> None:
    assert len(require_success(f"{first}-{first + BATCH - 1}")) == BATCH


@pytest.mark.soak
@pytest.mark.parametrize("first", range(0, 500, BATCH))
def test_the_promises_hold_in_containers(first: int) -> None:
    assert len(require_success(f"containers:{first}-{first + BATCH - 1}")) == BATCH


@pytest.mark.soak
@pytest.mark.parametrize("seeds", ["0-249", "250-499", "500-749", "750-999", "containers:0-249"])
def test_the_promises_hold_through_relays(seeds: str) -> None:
    assert len(require_success(f"relayed-{seeds}")) == BATCH


@pytest.mark.soak
@pytest.mark.parametrize("first", [*TWIN_BATCHES, FIRST_GANG_SEED])
def test_no_slurm_job_fares_worse_than_its_twin(first: int) -> None:
    assert len(require_success(f"slurm:{first}-{first + BATCH - 1}")) == BATCH


@pytest.mark.soak
@pytest.mark.parametrize("first", TWIN_BATCHES)
def test_no_job_in_pods_fares_worse_than_its_twin(first: int) -> None:
    assert len(require_success(f"pods:{first}-{first + BATCH - 1}")) == BATCH


@pytest.mark.soak
@pytest.mark.parametrize("scheduler", PLANS)
@pytest.mark.parametrize("first", range(FIRST_SEED_WITH_HEALING, FIRST_SEED_WITH_HEALING + 500, BATCH))
def test_no_healed_job_fares_worse_than_its_twin(scheduler: str, first: int) -> None:
    assert len(require_success(f"{scheduler}:{first}-{first + BATCH - 1}")) == BATCH


@pytest.mark.soak
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("scheduler", PLANS)
def test_nine_of_ten_hardware_failures_cost_a_plain_job_no_step(scheduler: str) -> None:
    seeds = range(FIRST_HARDWARE_SEED, FIRST_HARDWARE_SEED + len(FAILURES))
    costs = Counter()
    for seed, result in zip(seeds, require_success(f"{scheduler}:{seeds[0]}-{seeds[-1]}"), strict=True):
        (cost,) = (name.removeprefix("cost: ") for name in result["faults"] if name.startswith("cost: "))
        is_unkind = has_unkind_habit(PLANS[scheduler](seed).twins.jobs[0])
        costs[is_unkind, cost, "" if cost == FREE else failure_of(seed)[1]] += 1
    for (is_unkind, cost, symptom), count in sorted(costs.items()):
        print(f"{count:4} {'unkind' if is_unkind else 'plain':6} {cost}{symptom and f': {symptom}'}")
    plain = sum(count for (is_unkind, _, _), count in costs.items() if not is_unkind)
    assert costs[False, FREE, ""] >= 0.9 * plain
