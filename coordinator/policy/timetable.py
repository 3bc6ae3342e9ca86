"""Decides which jobs to take now. Uses no clock, process or file: the caller supplies all input.

    watch         set the running jobs and their schedules
    start_due     return the jobs to take now
    ended         a run has ended
    notice        this node will be preempted

Invariant: a job is in `running` from when `start_due` returns it until `ended`, and `start_due` does not
return it again meanwhile. So a job never has two runs at once.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from heapq import heappop, heappush
from typing import NamedTuple

from cw_snapshot.coordinator.policy.jobs.isolation import failing_alone
from cw_snapshot.coordinator.policy.schedule import due
from cw_snapshot.coordinator.policy.schedule.clocks import Now
from cw_snapshot.coordinator.policy.schedule.due import Due, Outcome, Past, Watched, Why

_SET = 1.0
"""Seconds by which the two clocks drift apart before one counts as having been set."""


class Start(NamedTuple):
    """A run to start now."""

    job: str
    why: Why
    late: float
    """Seconds since it was due."""


class Timetable:
    """When each of many jobs is taken.

    :param parallel: the maximum number of concurrent runs; preemption runs never wait.
    """

    def __init__(self, parallel: int) -> None:
        self.parallel = parallel
        self.jobs: dict[str, Watched] = {}
        self.pasts: dict[str, Past] = {}
        """For watched jobs and runs in progress."""
        self.running: dict[str, Start] = {}
        self._heap: list[tuple[float, int, str, Why]] = []
        """Ticks, number, job. Stale entries stay until they reach the top."""
        self._count = 0
        self._true: dict[str, int] = {}
        """The number of each job's current entry."""
        self._urgent: dict[str, Due] = {}
        """Runs before a node is preempted."""
        self._first_try: dict[str, float] = {}
        """Ticks at which each job's last run began, not counting its retries after a notice."""
        self._offset: float | None = None

    def watch(
        self,
        jobs: Mapping[str, Watched],
        pasts: Mapping[str, Past],
        now: Now,
        tell: Callable[[str], None] = print,
    ) -> None:
        """Replace the set of watched jobs. Runs in progress are unaffected.

        :param pasts: the history of newly watched jobs.
        :param tell: gets the error of a job that can't be planned, and is therefore not watched.
        """
        self._notice_clock(now)
        known, self.jobs = self.jobs, dict(jobs)
        gone = known.keys() - jobs.keys()
        for job, watched in jobs.items():
            if known.get(job) == watched:
                continue
            gone.add(job)
            with failing_alone(job, tell):
                past = self.pasts.get(job) or pasts.get(job)
                if past is None or past.incarnation != watched.incarnation:
                    past = Past.first(watched, now)
                elif job not in known:
                    past = due.clock_set(watched, past, now)
                self.pasts[job] = past
                self._plan(job, now)
                gone.remove(job)
        for job in gone:
            self._forget(job)
            self.jobs.pop(job, None)
            self._first_try.pop(job, None)
            if job not in self.running:
                self.pasts.pop(job, None)

    def start_due(self, now: Now) -> list[Start]:
        """The runs to start now, most overdue first."""
        self._notice_clock(now)
        started = []
        for job, found in [*self._urgent.items()]:
            if found.ticks <= now.ticks:
                started.append(self._begin(job, found.why, found.ticks, now))
        while len(self.running) < self.parallel:
            following = self._next()
            if following is None or following > now.ticks:
                break
            ticks, _, job, why = heappop(self._heap)
            started.append(self._begin(job, why, ticks, now))
        return started

    def _begin(self, job: str, why: Why, ticks: float, now: Now) -> Start:
        self._forget(job)
        if not self.pasts[job].tries or why is not Why.NOTICE:
            self._first_try[job] = now.ticks
        self.pasts[job] = due.begin(self.jobs[job], self.pasts[job], why, now)
        self.running[job] = Start(job, why, now.ticks - ticks)
        return self.running[job]

    def ended(self, job: str, outcome: Outcome, now: Now) -> None:
        """The run of a job has ended."""
        self._notice_clock(now)
        start = self.running.pop(job)
        if job not in self.jobs:
            del self.pasts[job]
            return
        past = self.pasts[job]
        if past.begun is not None:  # otherwise the job was restored, and this run was of its old incarnation
            urgent_for = now.ticks - self._first_try.setdefault(job, now.ticks)
            self.pasts[job] = due.end(self.jobs[job], past, start.why, outcome, now, urgent_for)
        self._plan(job, now)

    def notice(self, now: Now) -> list[str]:
        """This node will be preempted: every job whose policy says so is taken at once."""
        told = [job for job, watched in self.jobs.items() if watched.timing.on_notice]
        for job in told:
            self.hurry(job, now)
        return told

    def hurry(self, job: str, now: Now) -> None:
        """Take a watched job at once."""
        self.pasts[job] = self.pasts[job]._replace(noticed=True, retry=None, tries=0)
        self._plan(job, now)

    def wakes(self) -> float | None:
        """Ticks at which :meth:`start_due` has an answer; None: not before something else happens."""
        times = [found.ticks for found in self._urgent.values()]
        if len(self.running) < self.parallel and (ticks := self._next()) is not None:
            times.append(ticks)
        return min(times, default=None)

    def _next(self) -> float | None:
        """Ticks of the first entry of the heap that is still current."""
        while self._heap:
            ticks, number, job, _ = self._heap[0]
            if self._true.get(job) == number:
                return ticks
            heappop(self._heap)
        return None

    def _forget(self, job: str) -> None:
        self._true.pop(job, None)
        self._urgent.pop(job, None)

    def _plan(self, job: str, now: Now) -> None:
        self._forget(job)
        if job in self.running:
            return
        urgent = due.urgent(self.jobs[job], self.pasts[job], now)
        if urgent is not None:
            self._urgent[job] = urgent
        found = due.due(self.jobs[job], self.pasts[job], now)
        if found is None or found == urgent:
            return
        self._count += 1
        self._true[job] = self._count
        heappush(self._heap, (found.ticks, self._count, job, found.why))

    def _notice_clock(self, now: Now) -> None:
        offset = now.wall - now.ticks
        if self._offset is not None and abs(offset - self._offset) < _SET:
            return
        first, self._offset = self._offset is None, offset
        if first:
            return
        self._heap.clear()
        for job, watched in self.jobs.items():
            self.pasts[job] = due.clock_set(watched, self.pasts[job], now)
            self._plan(job, now)
