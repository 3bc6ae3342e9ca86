"""An agent's check that its node could resume an unchanged job (P16).

A take can pass where every restore fails, as on a hardened kernel, or on a node that lacks the repository's
key. So the agent tries both, in a process of its own (`self_check_steps.py`), and publishes a failure.
"""

from __future__ import annotations

import logging
import os
import subprocess
from collections.abc import Callable

from cw_snapshot._system.launcher import INHERIT, NULL, PIPE, HelperProcess, python_module
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.records.store.opening import open_store
from cw_snapshot.coordinator.records.unprotected import (
    CANNOT_READ,
    CANNOT_RESTORE,
    UnprotectedReason,
    publish_node_fault,
)
from cw_snapshot.errors import CwError

_log = logging.getLogger(__name__)
_STEPS = "cw_snapshot.coordinator.standby.unchanged.self_check_steps"
_LIMIT_SECONDS = 120.0
_IDLE_SECONDS = 2.0
_RETRY_SECONDS = (5.0, 60.0)
"""The first and the longest wait after a failure."""
_REPEAT_SECONDS = 600.0
"""How often a healthy node opens the repository again. Keys expire, and mounts go away."""


def failure_of(code: str, settings: Settings) -> str:
    """Run the check whose failure has this code. Return why it has failed, or "" if it has passed."""
    environment = {**os.environ, **settings.to_environment()}
    try:
        helper = HelperProcess(
            "self-check", python_module(_STEPS, code), stdio=(NULL, PIPE, INHERIT), env=environment
        )
        done = helper.finish(seconds=_LIMIT_SECONDS)
    except subprocess.TimeoutExpired:
        return f"the check has not ended within {_LIMIT_SECONDS:.0f} s"
    except OSError as error:
        return f"the check can't be started: {error.strerror}"
    if not done.returncode:
        return ""
    return (
        done.stdout.decode(errors="replace").strip() or f"the check has ended with status {done.returncode}"
    )


class NodeSelfCheck:
    """Checks one node, and keeps its document in the cluster's store up to date."""

    def __init__(self, node: str, settings: Settings) -> None:
        self._node = node
        self._settings = settings
        self._has_restored = False
        self._fault: UnprotectedReason | None = None
        self._failures = 0

    def start(self, is_needed: Callable[[], bool]) -> None:
        """Check in a thread, once `is_needed` says that the node may run unchanged jobs."""
        runtime.start_thread(self._follow, is_needed, name="self-check")

    def _follow(self, is_needed: Callable[[], bool]) -> None:
        while not is_needed():
            runtime.sleep(_IDLE_SECONDS)
        while True:
            runtime.sleep(self.check())

    def check(self) -> float:
        """Check once, and return the seconds until the next time."""
        fault = self._find_fault()
        if fault != self._fault:
            _log.warning("self-check: %s", f"{fault.code}: {fault.evidence}" if fault else "it passes again")
        self._fault = fault
        self._failures = self._failures + 1 if fault else 0
        first_wait, longest_wait = _RETRY_SECONDS
        # One failure may come from a restart of the repository's server. It must not unprotect every job.
        if self._failures == 1:
            return first_wait
        with dropping(CwError):
            publish_node_fault(open_store(self._settings), self._node, fault)
            return min(first_wait * self._failures, longest_wait) if fault else _REPEAT_SECONDS
        return longest_wait

    def _find_fault(self) -> UnprotectedReason | None:
        if not self._has_restored:
            why = failure_of(CANNOT_RESTORE, self._settings)
            if why:
                return UnprotectedReason(CANNOT_RESTORE, why)
            self._has_restored = True
        why = failure_of(CANNOT_READ, self._settings)
        return UnprotectedReason(CANNOT_READ, why) if why else None
