"""Which jobs are at risk, and what they would lose."""

from __future__ import annotations

from dataclasses import replace

import pytest

from cw_snapshot.coordinator.admin.status.risk import (
    JobOverview,
    RiskLevel,
    TimelineEvent,
    assess_risk,
    by_urgency,
)
from cw_snapshot.coordinator.policy.jobs.state import JobStats

NOW = 1_800_000_000  # a Friday, 08:00 UTC


def story(**changes):
    return JobStats(
        schedule={"every": 600, "cron": None, "timezone": "UTC", "start_after": 0, "jitter": 0} | changes
    )


def taken(ago, outcome="ok", kind="snapshot", **more):
    return TimelineEvent(f"s{ago}", kind, NOW - ago, outcome, **more)


JOB = JobOverview("a", "running", NOW - 90000, stats=story(), snapshots=[taken(100)])
AGAIN = {"incarnation": 1, "started": NOW - 50}


@pytest.mark.parametrize(
    ("changes", "level", "loss", "reason"),
    [
        ({}, "SAFE", 100, ""),
        ({"snapshots": []}, "RISK", 90000, "no good"),
        ({"snapshots": None}, "RISK", None, "could not be read"),
        ({"snapshots": [taken(700)]}, "RISK", 700, "overdue"),
        ({"snapshots": [taken(700)], "stats": story(jitter=99)}, "SAFE", 700, ""),
        ({"snapshots": [taken(9000)], "stats": story(cron="0 9 * * *")}, "SAFE", 9000, ""),
        ({"snapshots": [taken(9000)], "stats": story(cron="0 7 * * *")}, "RISK", 9000, "overdue"),
        ({"snapshots": [taken(300), taken(9, "marked bad")]}, "RISK", 300, "marked bad"),
        ({"snapshots": [taken(-900)]}, "RISK", None, "clock"),
        ({"operations": [taken(9, "died", "take")]}, "RISK", 100, "take failed"),
        ({"operations": [taken(200, "died", "take"), taken(9, "busy", "take")]}, "SAFE", 100, ""),
        ({"stats": JobStats()}, "WATCH", 100, "no schedule"),
        (AGAIN, "WATCH", 50, "first snapshot"),
        (AGAIN | {"restored_from": "s100"}, "SAFE", 50, ""),
        (AGAIN | {"restored_from": "deleted"}, "RISK", None, "gone"),
        ({"state": "unknown"}, "RISK", 100, "can't tell"),
        ({"state": "lost"}, "RISK", None, "killed"),
        ({"state": "lost", "snapshots": [taken(9, incarnation=1)]}, "OVER", None, ""),
        ({"state": "ended"}, "OVER", None, ""),
    ],
)
def test_verdicts(changes, level, loss, reason):
    verdict = assess_risk(replace(JOB, **changes), NOW, runner=True)
    assert (verdict.level.name, verdict.loss) == (level, loss)
    assert reason in "".join(verdict.reasons)


def test_a_schedule_without_a_runner_protects_nothing():
    assert assess_risk(JOB, NOW, runner=False).level is RiskLevel.RISK


def test_the_costliest_comes_first():
    jobs = [JOB, replace(JOB, id="wide", nodes=["a", "b"]), replace(JOB, id="zero", snapshots=[])]
    verdicts = sorted((assess_risk(job, NOW, runner=True) for job in jobs), key=by_urgency)
    assert [verdict.job.id for verdict in verdicts] == ["zero", "wide", "a"]
