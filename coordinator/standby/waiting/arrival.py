"""How a waiting standby learns that another process has restored or migrated a tree into its container.

A migration builds its copy of the tree before it is committed, and kills the copy if it is aborted. So the
standby is first told to `expect` a tree, and gets `restored` only once the tree is there for good. If the
agent dies in between and the copy ends, the standby asks for a job again instead of exiting.
"""

from __future__ import annotations

from datetime import timedelta

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.records.jobs import standbys
from cw_snapshot.coordinator.standby.client import StandbyClient, send
from cw_snapshot.coordinator.standby.pod_hosts import PodHosts
from cw_snapshot.coordinator.standby.unchanged.run_notes import note_migration
from cw_snapshot.errors import CwError


class ArrivalWatch:
    """Watches this node's records for a tree in a waiting standby's container."""

    def __init__(self, caller: StandbyClient) -> None:
        self._caller = caller
        self._expected = False
        self.is_woken = False
        """Whether another standby has ended the last wait."""
        self.look_now = runtime.new_event()
        """Is set then too, for the thread that watches for a loss."""

    def expect(self) -> None:
        """Tell the standby that a migration may bring it a tree. Should the agent die then, the standby does
        not take the end of a discarded copy for the end of its job.
        """
        if not self._expected:
            send(self._caller.connection, "expect")
        self._expected = True

    def is_under_way(self) -> bool:
        """Return whether a tree may be on its way, or has just come. The standby must not give up then."""
        return self._caller.is_busy() or self._caller.own_tree() is not None

    def wait(self, seconds: float, interval: timedelta = deadlines.POLL) -> bool:
        """Wait for a tree, up to `seconds` or until woken. With one, tell the standby and return True."""
        caller = self._caller
        deadline = runtime.monotonic() + seconds
        while True:
            view = caller.own_tree()
            if view is not None:
                break
            if not self._expected and caller.tree_is_arriving():
                self.expect()
            self.is_woken = caller.standbys.pop_wake(caller.key)
            if self.is_woken:
                self.look_now.set()
                return False
            seconds_left = deadline - runtime.monotonic()
            if seconds_left <= 0:
                return False
            runtime.sleep(min(seconds_left, interval.total_seconds()))

        caller.warn(view.record.start_findings)
        how = f"goes on from {view.record.restored_from}"
        if standbys.has_migrated(view.record):
            how = f"goes on here: tree {caller.tree} has moved into this container"
            self._join_hosts()
            if caller.request.run:
                note_migration(caller)
        else:
            caller.report_restore(view.record.restored_from)
        send(caller.connection, f"restored {caller.job} {how}")
        return True

    def _join_hosts(self) -> None:
        """Add this node to the cluster store's list of the nodes that may run a pod's job.

        The list names the standby of tree 0 as its writer, which empties it at the job's end.
        """
        caller = self._caller
        if not caller.container.namespace:
            return
        with dropping(CwError):  # the job's next pod then asks the nodes
            hosts = PodHosts.read(caller.settings, caller.job)
            if hosts:
                writer = caller.place if caller.tree == 0 else hosts.standby
                hosts.replace([*hosts.nodes, caller.node], writer)
