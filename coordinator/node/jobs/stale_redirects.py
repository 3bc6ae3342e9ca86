"""Notice that a job has left this node, however its tree ended, so that its table of old addresses goes too.
An older release's table redirects the connections of every process on the node.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from pathlib import Path

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.host.unexpected_errors import log_unexpected
from cw_snapshot.coordinator.node.jobs.inventory import running_jobs
from cw_snapshot.coordinator.records.jobs.local import JobStore, JobView, tree_stores
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.network import netns
from cw_snapshot.snapshot.network.translation import old_addresses, remembered

_ROUND_SECONDS = 2.0
GRACE_SECONDS = 6.0
"""How long a table outlives its job, whose closed sockets still need it to deliver their last bytes."""
_log = logging.getLogger(__name__)


class RedirectTables:
    """An agent's upkeep of the nftables tables that redirect restored jobs' old addresses.

    :param has_operation: whether an operation on a job is under way on this node.
    """

    def __init__(self, state_dir: Path, has_operation: Callable[[str], bool]) -> None:
        self._state_dir = state_dir
        self._has_operation = has_operation
        self.sweeper = RedirectSweeper(state_dir, self._sweep)
        self._lock = runtime.new_lock()
        self.agent_port = 0

    def exempt_agent_port(self) -> None:
        """Exempt the agents' port from all tables.

        A command on this node must reach the agents of nodes that a job has left, or they could never be
        spares again. Those agents most likely listen on the same port as this one.
        """
        if self.agent_port:
            old_addresses.exempt_port(self.agent_port)

    def remove_unused(self) -> None:
        """Delete the tables of the jobs that have ended here."""
        with self._lock:  # a restore begins here too, so its table can't appear after our check
            self._remove_unused_of(old_addresses.jobs_with_tables())
            # Pods with `hostNetwork` have their tables in the node's network, which outlives them. An agent
            # outside Kubernetes may have tables there too, so only jobs that we have a record of count.
            if netns.in_pod_network():
                with dropping(OSError), netns.network_at(netns.NODE_NETWORK):
                    self._remove_unused_of(filter(self._records_of, old_addresses.jobs_with_tables()))

    def _remove_unused_of(self, jobs: Iterable[str]) -> None:
        for job in jobs:
            if self._has_operation(job):  # a job that is being restored has a table before its record
                continue
            if not any(view.runs for view in self._records_of(job)):
                old_addresses.remove(old_addresses.table_name(job))

    def _records_of(self, job: str) -> list[JobView]:
        views = []
        for store in (JobStore(self._state_dir), *tree_stores(self._state_dir).values()):
            with dropping(CwError):
                views.append(store.find(job))
        return views

    def _sweep(self) -> None:
        self.remove_unused()
        remembered.remove_ended()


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
