"""Both budgets together, over days of a fleet on a virtual clock."""

from benchmarks.fleet.month import SimulatedFleet

MIB = 1 << 20
GIB = 1 << 30


def test_with_enough_bandwidth_few_jobs_are_overdue_and_the_budget_holds():
    fleet = SimulatedFleet(100, bandwidth=80 * MIB, budget=1400 * GIB)
    outcome = fleet.run(days=3)
    assert outcome.overdue_share < 0.01
    assert 0.8 * fleet.budget < outcome.most_stored <= fleet.budget


def test_too_little_bandwidth_is_used_but_not_exceeded():
    outcome = SimulatedFleet(100, bandwidth=10 * MIB, budget=9000 * GIB).run(days=1)
    assert 0.9 < outcome.uploaded / (100 * 10 * MIB * 86_400) < 1.1
    assert outcome.overdue_share > 0.1


def test_too_little_storage_refuses_takes_and_still_holds():
    fleet = SimulatedFleet(1000, bandwidth=60 * MIB, budget=500 * GIB)
    outcome = fleet.run(days=0.5)
    assert outcome.refused_share > 0
    assert outcome.most_stored <= fleet.budget
