"""Repeats the take that saves a job at a preemption. Every way of starting a job uses this one rule."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from typing import TypeVar

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.signals import causing_signal
from cw_snapshot.coordinator.records.directory import BusyError
from cw_snapshot.errors import CwError, ExitCode

T = TypeVar("T")

_WHILE_BUSY = timedelta(milliseconds=200)
_NEXT_TRY = timedelta(seconds=1)
_AGENT_RESTART = timedelta(seconds=10)
"""For so long, an agent that does not answer may only be restarting. A wrapper waits as long for its own."""
_TRANSIENT_FAILURES = (ExitCode.ABORTED, ExitCode.LOST, ExitCode.UNREACHABLE)
"""The exit codes of failures that may not recur on the next take."""


def save_for_preemption(
    take: Callable[[], T], patience: timedelta, log: Callable[[str], None], most_failures: int | None = None
) -> T:
    """Call `take` and return its result. After a failure that may pass, such as a busy job or an unreachable
    store, call it again.

    :param patience: for how long another take may begin.
    :param most_failures: give up after this many failures. Waiting for another operation is no failure,
        and neither is waiting for an agent's restart.
    :raises CwError: why the last take did not succeed.
    """
    started_at = runtime.monotonic()
    last_logged = ""
    failures = 0
    unreachable_since = None
    while True:
        try:
            return take()
        except CwError as error:
            busy = isinstance(error, BusyError)
            full = error.code == "limit"  # an agent has no room for the take yet
            is_transient = full or error.exit_code in _TRANSIENT_FAILURES
            is_final = error.code in ("job-ended", "not-ended")
            may_pass = is_transient and not is_final and not causing_signal(error)
            retry_may_help = busy or may_pass
            is_restarting = False
            if error.code == "node-unreachable":
                if unreachable_since is None:
                    unreachable_since = runtime.monotonic()
                is_restarting = runtime.monotonic() - unreachable_since < _AGENT_RESTART.total_seconds()
            if not (busy or full or is_restarting):
                failures += 1
            if failures == most_failures:
                raise
            if not retry_may_help or runtime.monotonic() - started_at >= patience.total_seconds():
                raise
            if error.message != last_logged:
                log(f"{error.message} Trying again until the notice period ends")
            last_logged = error.message
            runtime.sleep((_WHILE_BUSY if busy else _NEXT_TRY).total_seconds())
