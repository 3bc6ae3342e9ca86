"""A world of simulated time for timetables: jobs whose runs take as long as a test says."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from heapq import heappop, heappush

from cw_snapshot.coordinator.policy.schedule.clocks import Instant
from cw_snapshot.coordinator.policy.schedule.due import JobTiming, RunOutcome, RunReason, ScheduledJob
from cw_snapshot.coordinator.policy.timetable import StartedRun, Timetable

BEGIN = 1_767_225_600.0
"""2026-01-01 00:00 UTC."""

Run = tuple[float, float, str, RunReason]
"""Ticks, wall, job, why."""


def jobs(count: int, timing: JobTiming, begun: float = 0.0) -> dict[str, ScheduledJob]:
    return {f"job-{n}": ScheduledJob(f"job-{n}", 0, begun, timing) for n in range(count)}


class World:
    """Drives a timetable as the runner does, from event to event.

    :param lasts: seconds that a run takes, and how it ends.
    """

    def __init__(
        self,
        watched: Mapping[str, ScheduledJob],
        *,
        parallel: int = 1000,
        lasts: Callable[[StartedRun], tuple[float, RunOutcome]] = lambda _: (30.0, RunOutcome.GOOD),
        wall: float = BEGIN,
    ) -> None:
        self.table = Timetable(parallel)
        self.now = Instant(wall, 0.0)
        self.runs: list[Run] = []
        self._lasts = lasts
        self._ends: list[tuple[float, str, RunOutcome]] = []
        self._under_way: set[str] = set()
        self.table.set_jobs(watched, {}, self.now)

    def until(self, ticks: float) -> None:
        """Let time go on."""
        while True:
            for start in self.table.start_due(self.now):
                assert start.job not in self._under_way, "two runs of one job at once"
                self._under_way.add(start.job)
                self.runs.append((self.now.ticks, self.now.wall, start.job, start.why))
                seconds, outcome = self._lasts(start)
                heappush(self._ends, (self.now.ticks + seconds, start.job, outcome))
            wakes = self.table.next_wakeup()
            ends = self._ends[0][0] if self._ends else ticks
            following = min(ends, ticks if wakes is None else wakes)
            if following >= ticks:
                self.pass_time(ticks - self.now.ticks)
                return
            self.pass_time(max(0.0, following - self.now.ticks))
            while self._ends and self._ends[0][0] <= self.now.ticks:
                _, job, outcome = heappop(self._ends)
                self._under_way.remove(job)
                self.table.finish_run(job, outcome, self.now)

    def pass_time(self, seconds: float) -> None:
        self.now = Instant(self.now.wall + seconds, self.now.ticks + seconds)

    def set_clock(self, seconds: float) -> None:
        """Somebody sets the wall's clock, forward or back."""
        self.now = Instant(self.now.wall + seconds, self.now.ticks)
