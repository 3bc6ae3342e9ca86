"""The runner reads the state that releases have saved, and treats a job with damaged state as new."""

import json
import math
from pathlib import Path

import pytest

from cw_snapshot.coordinator.policy.healing.state_store import HealingStateStore
from cw_snapshot.coordinator.policy.jobs.documents import HEALING, SCHEDULES, LocalPolicyState
from cw_snapshot.coordinator.policy.jobs.state import JobStats, PolicyJobState, StateStore
from cw_snapshot.coordinator.policy.schedule.clocks import Instant
from cw_snapshot.coordinator.protocol.lifecycle.notice import SaveCost

GOLDEN = Path(__file__).parents[4] / "release/golden"


def saved_by(release, folder):
    return json.loads((GOLDEN / release / "state" / folder / "healed.json").read_text())


@pytest.mark.parametrize("release", ["97428dd", "56b7c01c", "a357bd17", "c2abaf65"])
@pytest.mark.parametrize(
    ("kind", "folder", "part"), [(StateStore, SCHEDULES, "story"), (HealingStateStore, HEALING, "chart")]
)
def test_what_a_release_has_saved_is_saved_again_alike(tmp_path, release, kind, folder, part):
    old = saved_by(release, folder)
    store = kind(tmp_path, old["boot"])
    store.documents.write(folder, "healed", old | {"of_a_newer_release": 1})
    now = Instant(old["wall"], old["ticks"])
    store.save("healed", store.load("healed", now), now)
    new = store.documents.read(folder, "healed")
    assert new == old | {part: new[part] | old[part]}


@pytest.mark.parametrize("name", ["cursor", "failures"])
@pytest.mark.parametrize("value", [None, "text", float("nan"), 10**400], ids=lambda value: str(value)[:4])
def test_a_damaged_last_run(tmp_path, name, value):
    document = saved_by("a357bd17", SCHEDULES)
    document["runs"]["take"][name] = value
    LocalPolicyState(tmp_path).write(SCHEDULES, "healed", document)
    assert StateStore(tmp_path, document["boot"]).load("healed", Instant.now()) == PolicyJobState()


def test_a_save_costs_what_the_latest_takes_did():
    stats = JobStats()
    assert stats.save_cost() is None
    for pause, durable in ((1, 40), (9, 400), (2, 50)):
        stats.record_take("id", 0, pause, durable)
    assert stats.save_cost() == SaveCost(seconds=50, pause_seconds=2)


@pytest.mark.parametrize(
    ("schedule", "begun_at", "expected"),
    [
        ({}, 0, math.inf),
        ({"every": 600.0, "start_after": 900.0, "jitter": 30.0}, 0, 3660 + 600 + 30 + 2 * 10 + 60),
        ({"every": 600.0, "start_after": 900.0}, 5000, 5000 + 900 + 2 * 10 + 60),
        ({"every": None, "cron": "0 * * * *", "timezone": "UTC"}, 0, 7200 + 2 * 10 + 60),
    ],
    ids=["no-schedule", "interval", "resumed", "cron"],
)
def test_a_snapshot_is_fresh_until_a_regular_take_is_missed(schedule, begun_at, expected):
    stats = JobStats(schedule=schedule, begun_at=begun_at)
    stats.record_take("id", 3660, 1, 10)
    assert stats.fresh_until() == expected
