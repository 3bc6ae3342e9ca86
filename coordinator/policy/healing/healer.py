"""The part of the runner that recovers and moves jobs.

It goes by the jobs' records and not by the runner's list, which waits for dead nodes and drops a job once its
survivors crash. Each job has its own loops, so no take, sensor or other job delays a recovery.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from functools import partial

from cw_snapshot.coordinator.policy.config.model import PolicyDocument
from cw_snapshot.coordinator.policy.config.rules import Job, Rules, assign, rules_of
from cw_snapshot.coordinator.policy.healing.decisions import HOUR, Chart
from cw_snapshot.coordinator.policy.healing.migration import Moving
from cw_snapshot.coordinator.policy.healing.recovery import Recovering
from cw_snapshot.coordinator.policy.healing.supervisor import Case, Shared, failure
from cw_snapshot.coordinator.policy.jobs.discovery import movable_jobs
from cw_snapshot.coordinator.policy.tasks import RealWork
from cw_snapshot.coordinator.settings import Settings

_BEAT = timedelta(seconds=0.5)
_LIST = timedelta(seconds=2)
_AFTER_ERROR = timedelta(seconds=5)


class Healer:
    def __init__(self, settings: Settings, shared: Shared) -> None:
        self._settings, self._shared = settings, shared
        self._orders: tuple[PolicyDocument, RealWork] | None = None
        self._left: set[str] | None = None
        """Jobs whose charts say that they are watched, and that have no case."""
        self._tasks: set[asyncio.Task[None]] = set()
        self._read_at: dict[str, float] = {}

    def follow(self, document: PolicyDocument, work: RealWork) -> None:
        """Obey this policy file from now on."""
        self._orders = document, work

    def healed_at(self, job: Job) -> float | None:
        """The ticks at which this incarnation was last recovered or moved."""
        case = self._shared.cases.get(job.id)
        return case.healed[1] if case and case.healed and case.healed[0] == job.incarnation else None

    def holds_takes(self, job: str) -> bool:
        return job in self._shared.cases and self._shared.cases[job].holds_takes

    @property
    def active(self) -> bool:
        return bool(self._shared.cases)

    async def run(self, on_healed: Callable[[], None]) -> None:
        """Run until cancelled. Recoveries and moves then finish, since a job may be stopped halfway through
        one; a second cancellation aborts them."""
        self._shared.on_healed = on_healed
        try:
            while True:
                with suppress(Exception):  # the runner reports that jobs can't be listed
                    await self._list()
                await asyncio.sleep(_LIST.total_seconds())
        finally:
            for case in self._shared.cases.values():
                case.open = False
            await asyncio.gather(*self._tasks)

    async def _list(self) -> None:
        assert self._orders is not None
        (document, work), cases = self._orders, self._shared.cases
        wanted = {}
        if self._left is None:
            self._left = set(await asyncio.to_thread(self._watched, self._shared.charts.names()))
        left = set(self._left)
        if any(rules.heals for rules in rules_of(document).values()):
            jobs = await asyncio.to_thread(movable_jobs, self._settings, self._shared.over, {*left, *cases})
            wanted = {job: rules for job, rules in assign(document, jobs).items() if rules.heals}
        for job in cases.keys() - wanted.keys():
            cases[job].open = False
        for job, rules in wanted.items():
            if job not in cases:
                cases[job] = self._open(job, rules, work)
                self._tasks.add(task := asyncio.create_task(self._attend(cases[job])))
                task.add_done_callback(self._tasks.discard)
            cases[job].rules, cases[job].work = rules, work
        self._sweep(left - cases.keys())
        self._left -= left

    def _watched(self, jobs: Iterable[str]) -> dict[str, Chart]:
        found, now = {}, self._shared.now()
        for job in jobs:
            with suppress(Exception):  # a damaged chart is reported when its job is healed
                if (chart := self._shared.charts.of(job, now)).watched is not None or chart.unfinished:
                    found[job] = chart
        return found

    def _sweep(self, jobs: Iterable[str]) -> None:
        """What happens to a job while no policy heals it is not made up for later."""
        charts, now = self._shared.charts, self._shared.now()
        for job, chart in self._watched(jobs).items():
            with suppress(Exception):
                charts.save(job, replace(chart, watched=None, recovering=False, moving=False), now)

    def _open(self, job: str, rules: Rules, work: RealWork) -> Case:
        # gRPC takes as much memory as all the rest of a runner.
        from cw_snapshot.coordinator.policy.healing.health_checker import Examiner

        case = Case(job, rules, work, Examiner(self._settings, self._read_at), self._shared, Chart())
        try:
            case.chart = self._shared.charts.of(job, self._shared.now())
        except Exception as error:
            case.tell(f"its budget of moves counts as spent for an hour: {error}")
            case.record(Chart(moves=[case.ticks] * (rules.migrate.per_hour if rules.migrate else 1)))
        return case

    async def _attend(self, case: Case) -> None:
        recovering = Recovering(case)
        await asyncio.gather(
            _repeat(case, recovering.look, "node loss"),
            _repeat(case, recovering.arm, "lease"),
            _repeat(case, Moving(case).look, "sick node"),
            _repeat(case, partial(_announce, case)),
            return_exceptions=True,
        )
        await _announce(case)
        await case.ask(case.examiner.close)
        del self._shared.cases[case.job]
        self._left = {*(self._left or ()), case.job}


async def _repeat(case: Case, step: Callable[[], Awaitable[None]], why: str = "") -> None:
    """:param why: for the event that says that the step fails."""
    failed_at = case.ticks
    while case.open:
        try:
            await step()
        except Exception as error:  # not even a defect may end the watch
            if case.ticks - failed_at > HOUR:  # news again
                case.forget(repr(step))
            hold, failed_at = failure(error), case.ticks
            new = case.tell_once(repr(step), f"healing is held up ({hold.code}): {hold.message}", hold.code)
            if new and why and (case.whole or case.chart.watched is not None):
                case.announce_error(why, hold, ())
            await asyncio.sleep(_AFTER_ERROR.total_seconds())
        await asyncio.sleep(_BEAT.total_seconds())


async def _announce(case: Case) -> None:
    while not case.events.empty():
        await case.work.announce(case.job, case.rules, *case.events.get_nowait())
