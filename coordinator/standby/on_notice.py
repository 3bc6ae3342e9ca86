"""Handles a standby's `notice` request: take its job and stop it within the grace period.

A notice may come while a migration brings a tree into a waiting standby's container. That standby hangs up on
`begin` and sends `notice`. If this node has not yet agreed to commit the migration, it now refuses, because
the standby no longer waits. We wait for the outcome: after a commit we save the job, and after an abort the
standby exits with 128 plus the signal.
"""

from __future__ import annotations

import signal
from collections.abc import Callable
from datetime import timedelta

from cw_snapshot.coordinator.config.open_repository import open_repository
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.operations.executor import NoProgress
from cw_snapshot.coordinator.operations.executor_choice import executor_for, with_gpus_of_job
from cw_snapshot.coordinator.operations.requests import TakeRequest
from cw_snapshot.coordinator.operations.take import take
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.messages.surveys import NoticeSummary
from cw_snapshot.coordinator.records.directory import BusyError
from cw_snapshot.coordinator.records.operations.abort import request_abort_of
from cw_snapshot.coordinator.recovery.resume.preemption import PreemptionNotice
from cw_snapshot.coordinator.schedulers.node_lines import error_text, merge_lines
from cw_snapshot.coordinator.standby.client import StandbyClient, send
from cw_snapshot.coordinator.standby.unchanged.saver import (
    PodRunSaver,
    checked_notice,
    own_notice,
    record_notice,
    tell_limit,
)
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.findings import label, merge_similar
from cw_snapshot.snapshot.kernel import procfs

_PASS_AGAIN = timedelta(seconds=2)


def handle_notice(caller: StandbyClient) -> None:
    """Handle a preemption notice that a standby has received: take its job and stop it. Return when the job
    has ended, or when it is clear that no snapshot can be made.

    The standby repeats its request until it receives the reply `done`.
    """
    seconds_since_signal = caller.request.number
    grace_left = caller.request.grace - timedelta(seconds=seconds_since_signal)
    signalled_at = runtime.time() - seconds_since_signal
    try:
        grace_left -= _wait_for_arrival(caller, grace_left)
        if caller.request.run:
            _handle_wrapped_pod(caller, signalled_at, grace_left)
        elif caller.tree == 0:
            PreemptionNotice(signal.SIGTERM, grace_left, caller.log).retry_take(lambda: _take(caller))
        elif _runs(caller):
            _wait_for_coordinator(caller, grace_left)
    except CwError as error:
        caller.log(f"the job could not be saved: {error_text(error)}")
    send(caller.connection, "done")


def _handle_wrapped_pod(caller: StandbyClient, signalled_at: float, grace_left: timedelta) -> None:
    if not _runs(caller):
        return
    notice = own_notice(caller, signalled_at)
    tell_limit(caller, notice)
    if notice.has_handler:
        # We may record the save before the driver does, and the earliest recorded deadline binds for good.
        guess = notice
        notice = checked_notice(caller, signalled_at)
        if notice.holds_until < guess.holds_until:
            tell_limit(caller, notice)
            if caller.tree:
                record_notice(caller, notice)
    if caller.tree == 0:
        PodRunSaver(caller, notice).save()
    else:
        with caller.standbys.holding_signal(caller.key) as is_held:
            _wait_for_coordinator(caller, grace_left, is_held)


def _wait_for_arrival(caller: StandbyClient, grace_left: timedelta) -> timedelta:
    """Wait for a migration or restore into this container, and return how long that took. Only a migration's
    last step brings the job's record. A spare learns its tree's number here.
    """
    started_at = runtime.monotonic()
    while True:
        waited = timedelta(seconds=runtime.monotonic() - started_at)
        busy = caller.is_busy()  # read first: a tree that has arrived by then is found
        if caller.own_tree() and not caller.is_prepared():  # the tree has arrived
            return waited
        if not busy or waited > grace_left:
            return waited
        runtime.sleep(deadlines.POLL.total_seconds())


def _runs(caller: StandbyClient) -> bool:
    view = caller.own_tree()
    try:
        return view is not None and view.runs and not procfs.has_ended(view.record.root_pid)
    except procfs.ProcessGoneError:
        return False


def _take(caller: StandbyClient) -> None:
    if not _runs(caller):  # a policy's take was quicker
        return
    request = with_gpus_of_job(TakeRequest(caller.job, stop=True, gpu=caller.request.gpu), caller.records)
    settings = caller.settings
    executor = executor_for(request, caller.records, settings)
    try:
        report = take(request, executor, open_repository(settings), NoProgress())
    except BusyError:
        with dropping(CwError):  # a migration may outlast the grace period
            request_abort_of(settings, caller.job, ["migrate"])
        raise
    for finding in merge_similar(report.findings):
        caller.log(f"{label(finding)}: {finding}")
    for line in merge_lines(report.notes):
        caller.log(f"warning: {line}")
    caller.log(f"saved as {report.snapshot}")


def _wait_for_coordinator(
    caller: StandbyClient, grace_left: timedelta, is_held: Callable[[], bool] = lambda: True
) -> None:
    """Forward a preemption notice to the standby of the job's tree 0, and wait until the resulting take has
    stopped this tree or the grace period is over. Any of the job's containers may get a notice, but only tree
    0's standby starts a take.

    :param is_held: returns False once the job is saved, and is to get its signal.
    """
    deadline = runtime.monotonic() + grace_left.total_seconds()
    # gRPC is slow to import.
    from cw_snapshot.coordinator.cluster.shared_survey import SharedSurvey
    from cw_snapshot.coordinator.standby.peers import forward_notice

    shared = SharedSurvey(caller, NoticeSummary)
    pause = (_PASS_AGAIN + deadlines.arbiter_round(caller.request.trees)).total_seconds()
    next_try = runtime.monotonic()
    is_forwarded = False
    has_failed = False
    while _runs(caller) and is_held():
        if not is_forwarded and runtime.monotonic() >= next_try:
            try:
                is_forwarded = forward_notice(caller, shared, pause)
            except CwError as error:  # such as when the agent of tree 0 is down
                if not has_failed:
                    caller.log(f"{error.message} Trying again until --grace ends")
                has_failed = True
            next_try = runtime.monotonic() + pause
        # A signal must not end a tree whose take is under way.
        elif runtime.monotonic() > deadline and not caller.is_busy():
            why = (
                "the log of rank 0's container says why"
                if is_forwarded
                else "rank 0's container was not reached"
            )
            caller.log(f"the job was not saved within --grace; {why}")
            return
        runtime.sleep(deadlines.POLL.total_seconds())
