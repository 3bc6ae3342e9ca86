"""Saves the run of wrapped pods when one of them is being stopped. Rank 0's agent does that, with no runner.

The pods follow `save` in the run's generation, which their drivers tell them. If the API server is away, the
save goes on by what this node knows.
"""

from __future__ import annotations

import signal
import socket
from collections.abc import Callable
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import Any

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.node.jobs.held_signals import await_delivery
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.lifecycle.notice import SaveStage, SaveState, StopNotice
from cw_snapshot.coordinator.protocol.lifecycle.outcomes import OutcomeCause
from cw_snapshot.coordinator.records.kubernetes.documents import PodRunDocuments
from cw_snapshot.coordinator.records.kubernetes.run_record import RunGeneration
from cw_snapshot.coordinator.records.store.kubernetes.store import KubernetesStore
from cw_snapshot.coordinator.recovery.saving.unchanged_job import SaveOrder, SaveResult, save_unchanged_job
from cw_snapshot.coordinator.schedulers.kubernetes.pods import pod_path
from cw_snapshot.coordinator.schedulers.node_lines import error_text, merge_lines
from cw_snapshot.coordinator.standby.client import StandbyClient, send
from cw_snapshot.coordinator.standby.unchanged.handlers import pod_has_handler
from cw_snapshot.coordinator.standby.unchanged.run_notes import change_generation, heartbeat, patiently
from cw_snapshot.coordinator.standby.unchanged.stop_signal import (
    PodSignal,
    at_stop_signal,
    notice_of,
    question_seconds,
)
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.findings import label, merge_similar

_FOLLOW_SECONDS = 2.0
_POD_LIMIT = timedelta(seconds=2)
_ASKS_FOR = 0.8
_ASKS_EVERY = 0.2
_SIGNAL_SECONDS = 3.0
"""How long a saved run stays paused at most, until its pods have their signal."""


def checked_notice(caller: StandbyClient, signalled_at: float) -> StopNotice:
    """Return the notice of a job with a handler by the caller's pod, as the API server has it.

    If that keeps failing, the notice ends now. The pod's deletion may have named any grace period, and a
    handler must get half of it.
    """
    # Don't look for the handler again. The job may exit meanwhile, if another rank has had its signal.
    pod_signal = PodSignal(signalled_at, True, caller.request.grace.total_seconds())
    while True:
        with dropping(CwError):
            return notice_of(pod_signal, _read_own_pod(caller), {})
        if runtime.time() > signalled_at + _ASKS_FOR:
            return replace(notice_of(pod_signal, None, {}), deadline=runtime.time())
        runtime.sleep(_ASKS_EVERY)


def record_notice(caller: StandbyClient, notice: StopNotice) -> None:
    """Tell rank 0's saver of another rank's notice, in case that rank's driver has failed to."""

    def add_notice(stored: RunGeneration) -> RunGeneration:
        return stored if stored.eviction_stage else at_stop_signal(stored, notice, None, runtime.time())

    if notice.deadline > runtime.time():
        with dropping(CwError):
            change_generation(caller, add_notice)


def _read_own_pod(caller: StandbyClient) -> Any:
    store = PodRunDocuments.of(caller.settings).store
    if not isinstance(store, KubernetesStore):
        return None
    path = pod_path(caller.container.namespace, caller.container.pod)
    return replace(store.api, limit=_POD_LIMIT).get(path, dict, cached=False)


def own_notice(caller: StandbyClient, signalled_at: float) -> StopNotice:
    """Return the notice as this node sees it without the API server: as that of a node's shutdown."""
    request = caller.request
    number = request.stop_signal or signal.SIGTERM
    has_handler = pod_has_handler(caller.settings.state_dir, caller.job, caller.tree, caller.key, number)
    return notice_of(PodSignal(signalled_at, has_handler, request.grace.total_seconds()), None, {})


def tell_limit(caller: StandbyClient, notice: StopNotice) -> None:
    """Tell the pod for how long it may hold its signal. It obeys that only while its driver is silent."""
    send(caller.connection, f"hold {max(0.0, notice.holds_until - runtime.time()):.2f}")


class PodRunSaver:
    """Kubernetes' side of one save: the `SchedulerAdapter` of `save_unchanged_job`.

    :param notice: counts only if no driver has recorded a better one.
    """

    def __init__(self, caller: StandbyClient, notice: StopNotice) -> None:
        self._caller = caller
        self._began = runtime.time()
        self._state = SaveState(notice)
        self._generation = RunGeneration(since=self._began)
        self._unrecorded: Callable[[SaveState], SaveState] | None = None
        """The edit that has ended the save, until the API server has confirmed it."""

    def change_save(self, edit: Callable[[SaveState], SaveState]) -> SaveState:
        edited = edit(self._state)
        ending = None
        if edited.is_saved:
            self._unrecorded = ending = edit
        elif self._state.is_open and not (edited.is_open or self._unrecorded):
            # Not `edit` itself: by a longer notice in the record, it might begin a save that nobody makes.
            ending = partial(SaveState.given_up, cause=OutcomeCause(edited.cause), evidence=edited.evidence)
            self._unrecorded = ending
        state = self._write(edit)
        if self._unrecorded is ending:
            self._unrecorded = None
        return state

    def _write(self, edit: Callable[[SaveState], SaveState]) -> SaveState:
        def edit_generation(stored: RunGeneration) -> RunGeneration:
            if self._is_outdated(stored):
                return stored
            save = stored.save or stored.save_with(self._state.notice)
            return stored.with_save(edit(save), runtime.time())

        generation = change_generation(self._caller, edit_generation)
        if generation is None or self._is_outdated(generation) or generation.save is None:
            return edit(self._state).given_up(OutcomeCause.LATE)
        self._generation = generation
        self._state = generation.save
        return generation.save

    def _is_outdated(self, generation: RunGeneration) -> bool:
        """Return whether the run has gone on without this save. To record it would spoil the next one."""
        if generation.state != "adopted" or generation.since > self._began:
            return True
        return (
            not generation.eviction_stage
            and max(generation.evicted_at, generation.restoring_at) > self._began
        )

    def await_signal(self) -> None:
        caller = self._caller
        caller.log(
            f"{caller.job} was saved. It gets its stop signal, and resumes once all its pods are there"
        )
        self._release_pod()
        trees = caller.request.trees
        others_ask_within = question_seconds(trees) if trees > 1 else 0
        all_have_asked = others_ask_within + deadlines.SIGNAL_DELIVERY.total_seconds()
        # At its limit each pod delivers the signal unasked, and a longer pause would be the handler's time.
        until_limit = max(0.0, self._state.notice.holds_until - runtime.time())
        limit = timedelta(seconds=min(all_have_asked, _SIGNAL_SECONDS, until_limit))
        # In a thread, since a slow API server or relay must not lengthen the pause.
        delivery = runtime.in_background(partial(self._deliver_signals, limit))
        runtime.completed_within([delivery], limit.total_seconds())

    def _deliver_signals(self, limit: timedelta) -> None:
        """Return once each pod that holds a signal has delivered it. If that is unknown, wait for `limit`."""
        caller = self._caller
        deadline = runtime.monotonic() + limit.total_seconds()
        is_delivered = caller.alone
        if not caller.alone:
            from cw_snapshot.coordinator.standby.peers import release_signals  # gRPC is slow to import

            with dropping(CwError):
                is_delivered = release_signals(caller, limit)
        if not is_delivered:
            runtime.sleep(max(0.0, deadline - runtime.monotonic()))
        elif caller.request.stop_signal:
            await_delivery(caller.key)
        runtime.sleep(deadlines.POLL.total_seconds())  # a restored tree gets it through its cw-init

    def _release_pod(self) -> None:
        """Let rank 0's pod deliver its signal, or exit, without waiting for this process."""
        send(self._caller.connection, "done")
        with dropping(OSError):
            self._caller.connection.shutdown(socket.SHUT_WR)

    def save(self) -> None:
        """Save the run if that fits into its notice. Call this in the main thread."""
        caller = self._caller
        takes = None
        with dropping(CwError):
            self._state = self.change_save(lambda state: state.at_time(runtime.time()))
            takes = PodRunDocuments.of(caller.settings).takes_of(caller.job)
        if not self._state.is_open:
            self._report(SaveResult(self._state))
            return
        tell_limit(caller, self._state.notice)
        caller.log(f"saving {caller.job}, because one of its pods is being stopped")
        safe_at = max(takes.safe_at if takes else 0, self._generation.since)
        order = SaveOrder(
            caller.job,
            self._state,
            takes.save_cost() if takes else None,
            work=(runtime.time() - safe_at) * caller.request.trees,
            can_signal=self._generation.can_signal,
            latest_notice=lambda: self._state.notice,
        )
        with heartbeat(self._follow, _FOLLOW_SECONDS):
            result = save_unchanged_job(order, self, caller.settings, caller.log)
        self._report(result)
        # Otherwise the next pods would take a saved run for unsaved, or an eviction for a node's failure,
        # after which a handler's checkpoint is set aside.
        unrecorded = self._unrecorded
        if unrecorded:
            self._release_pod()
            with dropping(CwError):
                patiently(lambda: self._write(unrecorded))

    def _follow(self) -> None:
        """Learn of a pod with an earlier deadline. Say again that the save has begun, in case the API server
        was away then.
        """
        self.change_save(
            lambda state: replace(state, stage=SaveStage.SAVING) if state.stage is SaveStage.ASKED else state
        )

    def _report(self, result: SaveResult) -> None:
        caller = self._caller
        state = result.state
        if result.report:
            for finding in merge_similar(result.report.findings):
                caller.log(f"{label(finding)}: {finding}")
            for line in merge_lines(result.report.notes):
                caller.log(f"warning: {line}")
            caller.log(f"saved as {result.report.snapshot}")
        elif state.stage is SaveStage.UNSAVED:
            has_failed = result.error and state.cause == OutcomeCause.TAKE_FAILED
            why = error_text(result.error) if result.error and has_failed else state.evidence or state.cause
            caller.log(f"the job could not be saved: {why}")
