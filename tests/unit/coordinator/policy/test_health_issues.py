"""Which readings make a node unhealthy."""

from itertools import product

import pytest

from cw_snapshot.coordinator.policy.config.model import MigrateConfig
from cw_snapshot.coordinator.policy.healing.health_issues import (
    SlowStreak,
    issues_from_readings,
    unchecked_warnings,
)
from cw_snapshot.coordinator.protocol.messages.topics import GpuHealthJson, HealthAnswer
from tests.support.coordinator.ward import nic_reading

RULES = MigrateConfig(on=["gpu", "nic"])


@pytest.mark.parametrize(
    ("xids", "actions", "running", "failed"),
    [
        ([46, 48, 62, 79, 95, 109, 110, 119, 120, 136, 140, 143, 150, 155, 158], [0], {True}, {True}),
        ([64, 156], [0], {False}, {True}),
        ([144, 145, 146, 147, 148, 149], [0], set(), {True}),
        ([145, 154], [1, 2, 4, 6, 7], {False}, {True}),
        ([63, 92], [0, 3], {False}, {False}),
        ([13, 31, 43, 45, 137, 154], [0, 5], set(), set()),
    ],
)
def test_what_is_fatal_while_the_job_runs_and_once_it_has_failed(
    xids: list[int], actions: list[int], running: set[bool], failed: set[bool]
) -> None:
    for xid, action in product(xids, actions):
        readings = HealthAnswer(gpus=[GpuHealthJson(index=0, xids=[xid], action=action)])
        assert {s.fatal for s in issues_from_readings("n", readings, RULES)} == running, (xid, action)
        assert {s.fatal for s in issues_from_readings("n", readings, RULES, failed=True)} == failed, (
            xid,
            action,
        )


def fatality(rules=RULES, *, spare=False, **readings) -> list[bool]:
    return [issue.fatal for issue in issues_from_readings("n", HealthAnswer(**readings), rules, spare=spare)]


@pytest.mark.parametrize(
    ("reading", "expected"),
    [
        ({"lost": True}, [True]),
        ({"remap_pending": True}, [False]),
        ({"remap_failed": True}, [False]),
        ({"ecc_errors": 999}, []),
        ({"ecc_errors": 1000}, [False]),
        ({"temperature": 88, "slowdown": 89}, []),
        ({"temperature": 89, "slowdown": 89}, [False]),
    ],
)
def test_only_a_gpu_that_is_gone_is_too_late_to_migrate(reading, expected):
    assert fatality(gpus=[GpuHealthJson(index=0, **reading)]) == expected


def test_a_fault_must_last_unless_the_node_is_a_spare():
    assert fatality(driver_silent_for=29, nics=[nic_reading(name="eth0", down_for=29)]) == []
    assert fatality(driver_silent_for=30, nics=[nic_reading(name="eth0", down_for=30)]) == [False, True]
    assert fatality(nics=[nic_reading(name="eth0", down_for=1)], spare=True) == [False]


@pytest.mark.parametrize(("patterns", "count"), [(None, 2), (["ib*", "other"], 1)])
def test_which_nics_count(patterns, count):
    nics = [nic_reading(name=name, flaps=3) for name in ("mgmt0", "eth0", "ib0")]
    assert len(fatality(MigrateConfig(on=["nic"], nics=patterns), nics=nics)) == count


@pytest.mark.parametrize(("limit", "named"), [(None, ["1", "2"]), (85, ["1"])])
def test_gpus_whose_heat_is_not_checked_are_named(limit, named):
    kinds = [{"slowdown": 89}, {"no_temperature": True}, {}, {"lost": True}]
    readings = HealthAnswer(gpus=[GpuHealthJson(index=index, **kind) for index, kind in enumerate(kinds)])
    warnings = unchecked_warnings(readings, MigrateConfig(on=["gpu"], gpu_temperature=limit))
    assert [warning.split()[4] for warning in warnings] == named


@pytest.mark.parametrize(
    ("times", "persists"), [((0, 60, 120), True), ((0, 60, 119), False), ((0, 120), False)]
)
def test_a_node_is_slow_after_enough_checks_and_enough_time(times, persists):
    streak = SlowStreak()
    for time in times:
        streak = streak.extended("n", 1000 + time)
    assert streak.is_persistent(RULES) is persists
