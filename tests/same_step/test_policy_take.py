"""A policy takes a job early after a step that can't be skipped."""

from __future__ import annotations

import pytest

from cw_snapshot.coordinator.policy.schedule.clocks import Instant
from cw_snapshot.coordinator.policy.schedule.due import JobTiming, LastRun, ScheduledJob, next_run


@pytest.mark.parametrize(
    ("every", "unskippable", "seconds", "why"),
    [
        (3600, False, 3600, "schedule"),
        (3600, True, 360, "unskippable step"),
        (300, True, 60, "unskippable step"),
        (30, True, 30, "schedule"),
    ],
)
def test_when_the_next_take_is_due(every, unskippable, seconds, why):
    now, job = Instant.now(), ScheduledJob("a", 0, 0.0, JobTiming(every=every), unskippable_step=unskippable)
    due = next_run(job, LastRun.initial(job, now)._replace(begun=now.ticks), now)
    assert (due.ticks - now.ticks, due.why.value) == (pytest.approx(seconds), why)
