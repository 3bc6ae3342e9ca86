"""Saves an unchanged job of Slurm or Kubernetes at a notice, within the notice's deadline.

The take pauses the job until its snapshot is durable, or whole in caches that outlive the job. A job without
a handler is then killed. One with a handler gets its signal while it is still paused, and goes on, so that it
can write its own checkpoint too.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from datetime import timedelta
from functools import partial
from typing import Protocol

from cw_snapshot.coordinator.config.open_repository import open_repository
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.host.signals import InterruptedBySignalError, causing_signal
from cw_snapshot.coordinator.operations.executor_choice import executor_for, with_gpus_of_job
from cw_snapshot.coordinator.operations.reports import TakeReport
from cw_snapshot.coordinator.operations.requests import SaveTarget, TakeRequest
from cw_snapshot.coordinator.operations.take import plan_take, take
from cw_snapshot.coordinator.protocol.lifecycle.notice import (
    MOST_FAILURES,
    SaveCost,
    SaveState,
    StopNotice,
    give_up_at,
)
from cw_snapshot.coordinator.protocol.lifecycle.outcomes import OutcomeCause
from cw_snapshot.coordinator.records.directory import BusyError
from cw_snapshot.coordinator.records.jobs.cluster import JobRecords
from cw_snapshot.coordinator.records.operation_records import last_durable_seconds
from cw_snapshot.coordinator.records.operations.abort import request_abort_of
from cw_snapshot.coordinator.records.operations.take_history import ASSUMED_RATE_OF_CORE
from cw_snapshot.coordinator.records.outcome_log import count_harm
from cw_snapshot.coordinator.records.store.opening import open_store
from cw_snapshot.coordinator.recovery.saving.deadline import SaveDeadline
from cw_snapshot.coordinator.recovery.saving.retries import save_for_preemption
from cw_snapshot.errors import CwError, ExitCode

_LONGEST_EVIDENCE = 600
_WAITING_SHARE = 0.5
"""For this part of the time that a save has to spare, it waits for a regular take that is under way."""
_ABORT_SECONDS = 0.7
"""With less time to spare, that take is not aborted: the save would be late, and both be lost."""


class SchedulerAdapter(Protocol):
    """A scheduler's side of one save."""

    def change_save(self, edit: Callable[[SaveState], SaveState]) -> SaveState:
        """Edit the stored state, which all ranks follow, and return it.

        :raises CwError: the store is away.
        """

    def await_signal(self) -> None:
        """Wait a few seconds at most until all ranks have their signal. The job is paused meanwhile, so it
        does not run on after its snapshot, which would make it repeat those steps and their output.
        """


@dataclass(frozen=True, slots=True)
class SaveOrder:
    job: str
    state: SaveState
    """As stored when the saver began."""
    cost: SaveCost | None
    """By the job's last takes. Without it, the nodes are asked for a prediction."""
    work: float
    """As `SaveProgress.work`."""
    can_signal: bool = True
    """Whether the job's wrappers can withhold its exit. Those of release c2abaf65 can't, so their jobs are
    killed without the signal: a handler's exit would end them for good.
    """
    latest_notice: Callable[[], StopNotice] | None = None
    """Returns the notice at once, if another rank may still bring its deadline forward."""
    nodes_stay: bool = False
    """As `StopNotice.node_stays`, if only the saver can tell."""


@dataclass(frozen=True, slots=True)
class SaveResult:
    state: SaveState
    report: TakeReport | None = None
    error: CwError | None = None


def save_unchanged_job(
    order: SaveOrder, noticed: SchedulerAdapter, settings: Settings, log: Callable[[str], None]
) -> SaveResult:
    """Save a job if that fits into its notice, and record the outcome. Call this in the main thread."""
    return _Save(order, noticed, settings, log).run()


class _Save:
    def __init__(
        self, order: SaveOrder, noticed: SchedulerAdapter, settings: Settings, log: Callable[[str], None]
    ) -> None:
        self._order = order
        self._noticed = noticed
        self._settings = settings
        self._log = log
        self._records = JobRecords.of(settings)
        self._state = order.state
        self._cost = order.cost or SaveCost()
        self._deadline = SaveDeadline(order.job, self._give_up_at, open_store(settings), order.work)
        self._waits_until = 0.0
        self._has_tried_take = False
        self._has_aborted_take = False

    def run(self) -> SaveResult:
        try:
            with self._deadline.enforced():
                report = self._save()
        except CwError as error:
            has_harmed = error.exit_code is ExitCode.HARMED
            if has_harmed:
                count_harm(open_store(self._settings), self._order.job, error.message)
            if not self._state.is_saved:
                cause = self._deadline.cause or OutcomeCause.TAKE_FAILED
                if self._deadline.cause and not self._has_tried_take:
                    cause = OutcomeCause.NOT_BEGUN
                evidence = "" if self._deadline.cause else error.message[:_LONGEST_EVIDENCE]
                self._change(lambda state: replace(state.given_up(cause, evidence), has_harmed=has_harmed))
            return SaveResult(self._state, error=error)
        return SaveResult(self._state, report)

    def _give_up_at(self) -> float:
        latest_notice = self._order.latest_notice
        return give_up_at(latest_notice() if latest_notice else self._state.notice, self._cost)

    def _change(self, edit: Callable[[SaveState], SaveState]) -> None:
        def edit_with_time(state: SaveState) -> SaveState:
            unsignalled_at = max(state.unsignalled_at, self._deadline.unsignalled_at)
            return replace(edit(state), unsignalled_at=unsignalled_at)

        self._state = edit_with_time(self._state)
        with dropping(CwError):  # a take can go on without the cluster's store
            self._state = self._noticed.change_save(edit_with_time)

    def _save(self) -> TakeReport | None:
        request = TakeRequest(self._order.job, stop=True, has_deadline=True, save_target=self._target())
        request = with_gpus_of_job(request, self._records)
        if self._order.cost is None:
            # The prediction may be slow, and the ranks must not take this node for away meanwhile.
            self._change(lambda state: state.begun(SaveCost(), runtime.time()))
            if not self._state.is_open:
                return None
            self._cost = self._predict(request)
        self._raise_if_interrupted()
        now = runtime.time()
        self._change(lambda state: state.begun(self._cost, now))
        if not self._state.is_open:
            return None

        if self._state.notice.has_handler and self._order.can_signal:
            request = replace(request, before_release=self._deliver_signal)
        report = self._take_in_time(request, now)
        self._deadline.end()
        if not request.before_release:
            self._change(lambda state: state.durable(is_stopped=True, is_cached=report.awaits_upload))
        return report

    def _take_in_time(self, request: TakeRequest, now: float) -> TakeReport:
        spare_seconds = self._give_up_at() - self._cost.seconds - now
        # A regular take's upload does not shorten a save that stays in the caches.
        waiting_share = _WAITING_SHARE if request.save_target is SaveTarget.REPOSITORY else 0
        has_time_to_abort = spare_seconds > _ABORT_SECONDS
        self._waits_until = now + waiting_share * spare_seconds if has_time_to_abort else math.inf
        try_for = partial(
            save_for_preemption, partial(self._take, request), log=self._log, most_failures=MOST_FAILURES
        )
        try:
            return try_for(timedelta(seconds=spare_seconds))
        except BusyError:
            if not self._has_aborted_take:
                raise
        # The job has lost that take's snapshot. Its chunks may have shortened the save enough.
        return try_for(timedelta(seconds=self._cost.seconds))

    def _target(self) -> SaveTarget:
        if not self._settings.cache_size:
            return SaveTarget.REPOSITORY
        if self._order.nodes_stay or self._state.notice.node_stays:
            return SaveTarget.OWN_CACHES
        return SaveTarget.OTHER_CACHES if self._cost.prefers_caches else SaveTarget.REPOSITORY

    def _predict(self, request: TakeRequest) -> SaveCost:
        try:
            executor = executor_for(request, self._records, self._settings)
            plan = plan_take(request, executor, tries_repository=False)
        except CwError as error:  # the take says what is wrong, and the deadline still bounds it
            if causing_signal(error):
                raise
            return SaveCost()
        # A runner reports a take's cost only seconds later. An earlier save may have competed with others.
        measured = last_durable_seconds(self._settings.state_dir, request.job, with_stops=False)
        seconds = max(plan.durable_seconds, measured or 0)
        if request.save_target is SaveTarget.OWN_CACHES:  # the prediction may go by a slow repository
            storing = plan.most_read_bytes / (ASSUMED_RATE_OF_CORE * self._settings.threads)
            seconds = min(seconds, plan.pause_seconds + storing)
        return SaveCost(seconds, plan.pause_seconds)

    def _raise_if_interrupted(self) -> None:
        """The cleanup of a take ignores the deadline's signal, and so may a plan."""
        if self._deadline.cause:
            raise InterruptedBySignalError(name="SIGTERM")

    def _take(self, request: TakeRequest) -> TakeReport:
        self._raise_if_interrupted()
        self._has_tried_take = True
        executor = executor_for(request, self._records, self._settings)
        try:
            return take(request, executor, open_repository(self._settings), self._deadline)
        except BusyError:
            # A migration may outlast the notice. A regular take gets some time, since its chunks shorten the
            # save, and its snapshot is the fallback.
            self._has_aborted_take = runtime.time() > self._waits_until
            kinds = ("migrate", "take") if self._has_aborted_take else ("migrate",)
            with dropping(CwError):
                request_abort_of(self._settings, request.job, kinds)
            raise

    def _deliver_signal(self, report: TakeReport) -> None:
        self._deadline.end()
        self._change(lambda state: state.durable(is_stopped=False, is_cached=report.awaits_upload))
        self._noticed.await_signal()
