"""Decides which runs start now. A run is one take, verification, drill or prune. Uses no clock and no I/O.

    set_jobs      set the running jobs and their schedules
    start_due     return the jobs to take now
    finish_run    a run has ended
    notice        this node will be preempted

Invariant: a job is in `running` from when `start_due` returns it until `finish_run`, and `start_due` does not
return it again meanwhile. So a job never has two runs at once.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping
from heapq import heappop, heappush, nsmallest
from typing import NamedTuple

from cw_snapshot.coordinator.policy.jobs.isolation import isolate_job_errors
from cw_snapshot.coordinator.policy.schedule import due
from cw_snapshot.coordinator.policy.schedule.clocks import Instant
from cw_snapshot.coordinator.policy.schedule.due import DueRun, LastRun, RunOutcome, RunReason, ScheduledJob

_CLOCK_JUMP_SECONDS = 1.0
"""By how many seconds the wall clock must shift against the monotonic clock to count as having been set."""
_ASK_AGAIN_SECONDS = 1.0
"""After how long `Timetable.admit` is asked again about the runs that it has held back."""

Admission = Callable[[Collection[str], Collection[str], int, Instant], list[str]]
"""Chooses among the jobs whose runs are due. It also gets the jobs with a run, and how many it may choose."""


class StartedRun(NamedTuple):
    """A take, verification or drill of one job that the policy runner is to start now."""

    job: str
    why: RunReason
    late: float
    """How many seconds after its due time the take, verification or drill starts."""


class Timetable:
    """The queue of all jobs' next takes, ordered by when they are due. Verifications, drills and prunes each
    have such a queue too.

    :param parallel: how many may run at once; takes before a preemption never wait.
    """

    def __init__(self, parallel: int) -> None:
        self.parallel = parallel
        self.admit: Admission | None = None
        """Without it, the most overdue runs start first."""
        self.jobs: dict[str, ScheduledJob] = {}
        self.waiting: dict[str, DueRun] = {}
        """The runs that are due, and have left the heap."""
        self._asks_again_at = -math.inf
        self.last_runs: dict[str, LastRun] = {}
        """The last run of each job that is scheduled, or has a run in progress."""
        self.running: dict[str, StartedRun] = {}
        self._heap: list[tuple[float, int, str, RunReason]] = []
        """The planned runs, as (monotonic due time, sequence number, job id, reason). Rescheduling a job
        pushes a new entry; its old one is discarded when it reaches the top.
        """
        self._count = 0
        self._current: dict[str, int] = {}
        """The sequence number of each job's valid entry in the heap."""
        self._urgent: dict[str, DueRun] = {}
        """By job, the take that is due before a preemption or time limit. These ignore the limit on
        concurrent takes.
        """
        self._first_try: dict[str, float] = {}
        """By job id, when the job's last run began, on the monotonic clock. Retrying a take
        after a preemption notice does not update it, so it tells for how long the runner has been retrying.
        """
        self._offset: float | None = None
        """The wall clock minus the monotonic clock. It changes when the wall clock is set."""

    def set_jobs(
        self,
        jobs: Mapping[str, ScheduledJob],
        last_runs: Mapping[str, LastRun],
        now: Instant,
        log: Callable[[str], None] = print,
    ) -> None:
        """Replace the set of jobs to schedule. Runs in progress are unaffected.

        :param last_runs: by job id, the saved record of the job's last run. It is used only
            for jobs that this timetable does not know yet.
        :param log: gets the error of a job whose due time can't be computed, and which is therefore left out.
        """
        self._detect_clock_change(now)
        previous_jobs = self.jobs
        self.jobs = dict(jobs)
        to_remove = previous_jobs.keys() - jobs.keys()
        for job, scheduled in jobs.items():
            if previous_jobs.get(job) == scheduled:
                continue
            to_remove.add(job)  # undone below, unless scheduling it fails
            with isolate_job_errors(job, log):
                last_run = self.last_runs.get(job) or last_runs.get(job)
                if last_run is None or last_run.incarnation != scheduled.incarnation:
                    last_run = LastRun.initial(scheduled, now)
                elif job not in previous_jobs:
                    last_run = due.after_clock_change(scheduled, last_run, now)
                self.last_runs[job] = last_run
                self._schedule(job, now)
                to_remove.remove(job)
        for job in to_remove:
            self._unschedule(job)
            self.jobs.pop(job, None)
            self._first_try.pop(job, None)
            if job not in self.running:
                self.last_runs.pop(job, None)

    def start_due(self, now: Instant) -> list[StartedRun]:
        """Return the runs that are due, most overdue first, and mark them as running."""
        self._detect_clock_change(now)
        started = []
        for job, urgent in [*self._urgent.items()]:
            if urgent.ticks <= now.ticks:
                started.append(self._begin(job, urgent.why, urgent.ticks, now))
        while len(self.running) < self.parallel:
            next_ticks = self._next()
            if next_ticks is None or next_ticks > now.ticks:
                break
            ticks, _, job, why = heappop(self._heap)
            self.waiting[job] = DueRun(ticks, why)
        for job in self._choose(now):
            run = self.waiting[job]
            started.append(self._begin(job, run.why, run.ticks, now))
        return started

    def _choose(self, now: Instant) -> list[str]:
        room = self.parallel - len(self.running)
        if room <= 0 or not self.waiting:
            return []
        if self.admit is None:
            return nsmallest(room, self.waiting, key=lambda job: self.waiting[job].ticks)
        self._asks_again_at = now.ticks + _ASK_AGAIN_SECONDS
        return self.admit(self.waiting, self.running, room, now)

    def _begin(self, job: str, why: RunReason, ticks: float, now: Instant) -> StartedRun:
        self._unschedule(job)
        if not self.last_runs[job].tries or why is not RunReason.NOTICE:
            self._first_try[job] = now.ticks
        self.last_runs[job] = due.begin_run(self.jobs[job], self.last_runs[job], why, now)
        self.running[job] = StartedRun(job, why, now.ticks - ticks)
        return self.running[job]

    def finish_run(self, job: str, outcome: RunOutcome, now: Instant) -> None:
        """Record that a job's run has ended, and schedule the next."""
        self._detect_clock_change(now)
        start = self.running.pop(job)
        if job not in self.jobs:
            del self.last_runs[job]
            return
        last_run = self.last_runs[job]
        # `begun` is None if the job was restored meanwhile. This run was then of its old incarnation.
        if last_run.begun is not None:
            urgent_for = now.ticks - self._first_try.setdefault(job, now.ticks)
            self.last_runs[job] = due.end_run(self.jobs[job], last_run, start.why, outcome, now, urgent_for)
        self._schedule(job, now)

    def notice(self, now: Instant) -> list[str]:
        """Handle a preemption notice: make a take due now for every job whose policy has the trigger
        `on_signal`, and return the ids of these jobs.
        """
        noticed = [job for job, scheduled in self.jobs.items() if scheduled.timing.on_notice]
        for job in noticed:
            self.take_now(job, now)
        return noticed

    def take_now(self, job: str, now: Instant) -> None:
        """Make a job's take due at once, because the job is about to lose its node."""
        self.last_runs[job] = self.last_runs[job]._replace(noticed=True, retry=None, tries=0)
        self._schedule(job, now)

    def next_wakeup(self) -> float | None:
        """Return the monotonic time of the next run; None if none is planned, or too many are running."""
        times = [urgent.ticks for urgent in self._urgent.values()]
        if len(self.running) < self.parallel:
            ticks = self._next()
            if ticks is not None:
                times.append(ticks)
            if self.waiting:
                times.append(max(min(run.ticks for run in self.waiting.values()), self._asks_again_at))
        return min(times, default=None)

    def _next(self) -> float | None:
        """Discard the outdated entries at the heap's top, and return when the first valid one is due."""
        while self._heap:
            ticks, number, job, _ = self._heap[0]
            if self._current.get(job) == number:
                return ticks
            heappop(self._heap)
        return None

    def _unschedule(self, job: str) -> None:
        self._current.pop(job, None)
        self._urgent.pop(job, None)
        self.waiting.pop(job, None)

    def _schedule(self, job: str, now: Instant) -> None:
        self._unschedule(job)
        if job in self.running:
            return
        urgent = due.urgent_run(self.jobs[job], self.last_runs[job], now)
        if urgent is not None:
            self._urgent[job] = urgent
        next_run = due.next_run(self.jobs[job], self.last_runs[job], now)
        if next_run is None or next_run == urgent:
            return
        self._count += 1
        self._current[job] = self._count
        heappush(self._heap, (next_run.ticks, self._count, job, next_run.why))

    def _detect_clock_change(self, now: Instant) -> None:
        """Schedule all jobs again if the wall clock has been set since the last call."""
        offset = now.wall - now.ticks
        if self._offset is not None and abs(offset - self._offset) < _CLOCK_JUMP_SECONDS:
            return
        is_first_call = self._offset is None
        self._offset = offset
        if is_first_call:
            return
        self._heap.clear()
        for job, scheduled in self.jobs.items():
            self.last_runs[job] = due.after_clock_change(scheduled, self.last_runs[job], now)
            self._schedule(job, now)
