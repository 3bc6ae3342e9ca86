"""The part of the policy runner that recovers and migrates jobs: it keeps one supervisor for each.

It reads the jobs' records instead of the runner's list of jobs, which waits for dead nodes and drops a job
once its surviving ranks crash. Each job has its own loops, so no take, sensor or other job delays a recovery.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from functools import partial

from cw_snapshot.coordinator.policy.config.model import PolicyDocument
from cw_snapshot.coordinator.policy.config.rules import JobRules, RunningJob, assign_rules, rules_of
from cw_snapshot.coordinator.policy.healing.decisions import HOUR, HealingState
from cw_snapshot.coordinator.policy.healing.migration import AutoMigration
from cw_snapshot.coordinator.policy.healing.recovery import AutoRecovery
from cw_snapshot.coordinator.policy.healing.supervisor import (
    HealingContext,
    JobSupervisor,
    blocker_from_error,
)
from cw_snapshot.coordinator.policy.jobs.discovery import healable_jobs
from cw_snapshot.coordinator.policy.tasks import CommandTaskExecutor
from cw_snapshot.coordinator.settings import Settings

_POLL_INTERVAL = timedelta(seconds=0.5)
_LIST_INTERVAL = timedelta(seconds=2)
_AFTER_ERROR = timedelta(seconds=5)


class Healer:
    """Starts and stops a `JobSupervisor` for each job whose policy recovers or migrates it."""

    def __init__(self, settings: Settings, shared: HealingContext) -> None:
        self._settings, self._shared = settings, shared
        self._orders: tuple[PolicyDocument, CommandTaskExecutor] | None = None
        self._left: set[str] | None = None
        """The jobs that have no supervisor although their saved state says that they are watched."""
        self._tasks: set[asyncio.Task[None]] = set()
        self._read_at: dict[str, float] = {}

    def set_policy(self, document: PolicyDocument, work: CommandTaskExecutor) -> None:
        """Apply this policy file from now on."""
        self._orders = document, work

    def healed_at(self, job: RunningJob) -> float | None:
        """Return when this incarnation was recovered or migrated, on the monotonic clock, or None."""
        case = self._shared.cases.get(job.id)
        return case.healed[1] if case and case.healed and case.healed[0] == job.incarnation else None

    def defers_takes(self, job: str) -> bool:
        return job in self._shared.cases and self._shared.cases[job].defers_takes

    @property
    def active(self) -> bool:
        return bool(self._shared.cases)

    async def run(self, on_healed: Callable[[], None]) -> None:
        """Supervise jobs until cancelled.

        Recoveries and migrations in progress then finish, since their job may be stopped halfway through. A
        second cancellation aborts them.
        """
        self._shared.on_healed = on_healed
        try:
            while True:
                with suppress(Exception):  # the runner reports that jobs can't be listed
                    await self._update_supervisors()
                await asyncio.sleep(_LIST_INTERVAL.total_seconds())
        finally:
            for case in self._shared.cases.values():
                case.open = False
            await asyncio.gather(*self._tasks)

    async def _update_supervisors(self) -> None:
        assert self._orders is not None
        (document, work), cases = self._orders, self._shared.cases
        wanted = {}
        if self._left is None:
            self._left = set(await asyncio.to_thread(self._supervised_states, self._shared.charts.names()))
        left = set(self._left)
        if any(rules.heals_jobs for rules in rules_of(document).values()):
            jobs = await asyncio.to_thread(healable_jobs, self._settings, self._shared.over, {*left, *cases})
            wanted = {job: rules for job, rules in assign_rules(document, jobs).items() if rules.heals_jobs}
        for job in cases.keys() - wanted.keys():
            cases[job].open = False
        for job, rules in wanted.items():
            if job not in cases:
                cases[job] = self._new_supervisor(job, rules, work)
                self._tasks.add(task := asyncio.create_task(self._supervise(cases[job])))
                task.add_done_callback(self._tasks.discard)
            cases[job].rules, cases[job].work = rules, work
        self._mark_unsupervised(left - cases.keys())
        self._left -= left

    def _supervised_states(self, jobs: Iterable[str]) -> dict[str, HealingState]:
        found, now = {}, self._shared.now()
        for job in jobs:
            with suppress(Exception):  # a damaged state file is reported when its job is healed
                if (chart := self._shared.charts.load(job, now)).watched is not None or chart.unfinished:
                    found[job] = chart
        return found

    def _mark_unsupervised(self, jobs: Iterable[str]) -> None:
        """Mark jobs as no longer watched, so that a failure while no policy heals them is not recovered
        later.
        """
        charts, now = self._shared.charts, self._shared.now()
        for job, chart in self._supervised_states(jobs).items():
            with suppress(Exception):
                charts.save(job, replace(chart, watched=None, recovering=False, moving=False), now)

    def _new_supervisor(self, job: str, rules: JobRules, work: CommandTaskExecutor) -> JobSupervisor:
        # gRPC takes as much memory as all the rest of a runner.
        from cw_snapshot.coordinator.policy.healing.health_checker import HealthChecker

        case = JobSupervisor(
            job, rules, work, HealthChecker(self._settings, self._read_at), self._shared, HealingState()
        )
        try:
            case.chart = self._shared.charts.load(job, self._shared.now())
        except Exception as error:
            case.log(f"its budget of migrations counts as spent for an hour: {error}")
            case.save_state(
                HealingState(moves=[case.ticks] * (rules.migrate.per_hour if rules.migrate else 1))
            )
        return case

    async def _supervise(self, case: JobSupervisor) -> None:
        recovering = AutoRecovery(case)
        await asyncio.gather(
            _repeat(case, recovering.poll, "node loss"),
            _repeat(case, recovering.arm_lease, "lease"),
            _repeat(case, AutoMigration(case).poll, "sick node"),
            _repeat(case, partial(_send_events, case)),
            return_exceptions=True,
        )
        await _send_events(case)
        await case.in_thread(case.examiner.close)
        del self._shared.cases[case.job]
        self._left = {*(self._left or ()), case.job}


async def _repeat(case: JobSupervisor, step: Callable[[], Awaitable[None]], why: str = "") -> None:
    """Run `step` repeatedly while the job is supervised, and log its errors.

    :param why: the `why` of the error event that is sent when the step fails; empty sends none.
    """
    failed_at = case.ticks
    while case.open:
        try:
            await step()
        except Exception as error:  # not even a defect may end the watch
            if case.ticks - failed_at > HOUR:  # report it again
                case.reset_log_topics(repr(step))
            hold, failed_at = blocker_from_error(error), case.ticks
            new = case.log_once(repr(step), f"healing is held up ({hold.code}): {hold.message}", hold.code)
            if new and why and (case.whole or case.chart.watched is not None):
                case.announce_error(why, hold, ())
            await asyncio.sleep(_AFTER_ERROR.total_seconds())
        await asyncio.sleep(_POLL_INTERVAL.total_seconds())


async def _send_events(case: JobSupervisor) -> None:
    while not case.events.empty():
        await case.work.send_event(case.job, case.rules, *case.events.get_nowait())
