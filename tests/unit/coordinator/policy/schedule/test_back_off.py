"""An unchanged job is not paused for nothing for ever."""

from __future__ import annotations

from dataclasses import replace

from cw_snapshot.coordinator.policy.schedule.clocks import Instant
from cw_snapshot.coordinator.policy.schedule.due import (
    JobTiming,
    LastRun,
    RunOutcome,
    RunReason,
    ScheduledJob,
    begin_run,
    end_run,
    next_run,
)

JOB = ScheduledJob("job", 0, begun=0, timing=JobTiming(every=600, before_limit=300))


def takes_in_a_day(*, counts_pauses: bool) -> list[float]:
    now = Instant(0, 0)
    last = LastRun.initial(JOB, now)
    times = []
    while now.ticks < 24 * 3600:
        job = replace(JOB, futile_pauses=len(times) * counts_pauses)
        due = next_run(job, last, now)
        now = Instant(due.ticks, due.ticks)
        last = end_run(job, begin_run(job, last, due.why, now), due.why, RunOutcome.FAILED, now)
        times.append(now.ticks)
    return times


def test_takes_that_fail_after_a_pause_get_rarer():
    times = takes_in_a_day(counts_pauses=True)
    assert times[:3] == takes_in_a_day(counts_pauses=False)[:3]
    assert len(times) < 12 < 140 < len(takes_in_a_day(counts_pauses=False))
    assert times[-1] - times[-2] == 8 * 3600


def test_the_take_before_a_time_limit_does_not_wait():
    last = LastRun(0, cursor=0, seen=0, begun=10, ended=20)
    due = next_run(replace(JOB, futile_pauses=9, limit=5000), last, Instant(30, 30))
    assert due == (4700, RunReason.TIME_LIMIT)
