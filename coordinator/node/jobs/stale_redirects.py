"""Notice that a job has left this node, however its tree ended, so that its table of old addresses goes too.
That table redirects the connections of every process on the node.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from pathlib import Path

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.unexpected_errors import log_unexpected
from cw_snapshot.coordinator.node.jobs.inventory import running_jobs

_ROUND_SECONDS = 2.0
GRACE_SECONDS = 6.0
"""How long a table outlives its job, whose closed sockets still need it to deliver their last bytes."""
_log = logging.getLogger(__name__)


class RedirectSweeper:
    """Calls `sweep` some seconds after each job's end, and once after the agent's start, for the jobs that
    ended without it. Listing the tables starts a program, so that is not done in every round.
    """

    def __init__(self, state_dir: Path, sweep: Callable[[], None]) -> None:
        self._state_dir = state_dir
        self._sweep = sweep
        self._lock = runtime.new_lock()
        self._last_seen = {"": runtime.monotonic()}
        """When each job was last known to be here. The entry "" causes the sweep after the agent's start."""

    def start(self) -> None:
        runtime.start_thread(self._run, name="redirects")

    def note(self, job: str) -> None:
        """Note that an operation on a job has ended here. Its tree may have lived for less than a round."""
        with self._lock:
            self._last_seen[job] = runtime.monotonic()

    def check(self, now: float) -> None:
        """Sweep if a job has been gone for long enough. After an error, the next call tries again."""
        running = dict.fromkeys(running_jobs(self._state_dir), now)
        with self._lock:
            self._last_seen |= running
            ended_jobs = {
                job: seen_at for job, seen_at in self._last_seen.items() if now - seen_at > GRACE_SECONDS
            }
        if ended_jobs:
            self._sweep()
            with self._lock:
                # A job that was noted again during the sweep has a newer time, and stays for the next sweep.
                self._last_seen = {
                    job: seen_at for job, seen_at in self._last_seen.items() if ended_jobs.get(job) != seen_at
                }

    def _run(self) -> None:
        last_warning = ""
        while True:
            runtime.sleep(_ROUND_SECONDS)
            try:
                self.check(runtime.monotonic())
            except Exception as error:
                log_unexpected(error)
                if str(error) != last_warning:
                    last_warning = str(error)
                    _log.warning("warning: the redirections of ended jobs can't be removed: %s", error)
