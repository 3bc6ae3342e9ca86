"""Ends what is left of a job before `cw-snapshot recover` restores it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import timedelta
from functools import partial

from cw_snapshot.coordinator.cluster import leases
from cw_snapshot.coordinator.cluster.agents import Cluster, answers_of, ask_all
from cw_snapshot.coordinator.cluster.fencing import fence_nodes
from cw_snapshot.coordinator.cluster.loss.node_survey import NodeSurvey, survey_nodes
from cw_snapshot.coordinator.cluster.loss.trees import TreeRecord
from cw_snapshot.coordinator.cluster.witness_choice import with_witnesses_of
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJobStore
from cw_snapshot.coordinator.recovery.failure_detector import NodeLossReport
from cw_snapshot.errors import CwError


class JobChangedError(Exception):
    """Another command has started a tree of the job since the nodes were surveyed."""


@dataclass(frozen=True, slots=True)
class OldIncarnation:
    """The trees of a job that a recovery replaces."""

    job: str
    jobs: ClusterJobStore
    cluster: Cluster

    def still_running(self, earlier: NodeSurvey) -> list[TreeRecord]:
        """Ask the nodes again, and return the job's trees that still run, so that they can be killed.

        Minutes may have passed since the nodes were last asked, waiting for the store or the scheduler.

        :raises JobChangedError: another command has started a tree meanwhile. It must not be killed, and an
            older agent that is told to kill incarnation 0 kills whichever it has.
        """
        now = survey_nodes(self.job, self.cluster, earlier.awake)
        if {tree.identity for tree in now.seen} - {tree.identity for tree in earlier.seen}:
            raise JobChangedError
        on_silent_nodes = [tree for tree in earlier.seen if tree.node not in now.awake]
        return [tree for tree in (*now.seen, *on_silent_nodes) if tree.runs]

    def fence(self, found: NodeLossReport) -> float:
        """Record which nodes the job leaves, and have the witnesses stop renewing its lease. That kills its
        trees on unreachable nodes. Return the monotonic time from which no tree runs there, or 0 for now.
        """
        job = found.job
        # If we fail and the lost nodes return, the job must still be recovered.
        self.jobs.mark_leaving(job, found.nodes_of_lost_trees)
        end_lease = partial(
            leases.fence, job.id, job.incarnation, with_witnesses_of(job, self.cluster), job.started
        )
        if found.dead_by_lease:
            seconds_left = end_lease().left
            return runtime.monotonic() + max(seconds_left[tree] for tree in found.trees_out_of_reach)
        if found.lease:
            with dropping(CwError):  # only in case a node was wrongly assumed dead
                end_lease()
        return 0.0

    def kill(self, trees: Sequence[TreeRecord]) -> None:
        """Kill these trees at once. Their nodes must answer."""
        nodes = [tree.node for tree in trees]
        epoch = fence_nodes(self.jobs, self.job, self.cluster, nodes)
        with self.cluster.connect(nodes) as clients:
            ends = {
                tree: partial(
                    clients[tree.node].end, self.job, tree.tree, timedelta(), tree.incarnation, epoch
                )
                for tree in trees
            }
            answers_of(ask_all(ends))
