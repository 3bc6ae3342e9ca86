"""What the witnesses' replies (`WitnessReply`) say about a job's leases. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from datetime import timedelta

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.lease_quorum import WitnessReply
from cw_snapshot.coordinator.protocol.lease_rules import (
    Lease,
    remaining,
)
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob

Replies = Mapping[str, WitnessReply]


@dataclass(frozen=True, slots=True)
class LeaseStatus:
    """What a majority of witnesses says of a job's lease. It lists only the trees that are known to have a
    lease guard.
    """

    incarnation: int
    term: timedelta
    left: dict[int, float]
    """By tree number: the seconds until the tree's lease runs out, unless it is renewed; 0 if it
    has run out.
    """
    silent_for: dict[int, float]
    """By tree number: the seconds since its last renewal. A tree is missing if none of these witnesses has
    seen one since it started.
    """
    silent_witnesses: list[str]
    """The witnesses that had not answered when the majority had. They may just be slower."""
    started: str = ""
    """The start time of the incarnation that holds the lease, as in the job's record. It tells apart two runs
    with the same incarnation number.
    """
    nodes: dict[int, str] = field(default_factory=dict)
    """By tree number: the node from which the witnesses last got a request to renew the tree's lease."""
    left_on: dict[str, float] = field(default_factory=dict)
    """By node that has had a lease guard: the seconds until the last of its guards runs out."""

    def has_run_out_on(self, node: str, cluster: Cluster) -> bool:
        """Return whether the lease shows that a node runs no tree of the job. Only `leases.fence` makes that
        final.
        """
        covers_all_trees = bool(self.left)
        # A guard that gives an unknown name may be on any node.
        leased_nodes = [name for name, seconds_left in self.left_on.items() if seconds_left]
        return covers_all_trees and all(name != node and name in cluster.nodes for name in leased_nodes)


def leases_in(replies: Replies) -> Iterator[Lease]:
    for reply in replies.values():
        yield from reply.book.leases


def newest_lease(replies: Replies, incarnation: int | None = None) -> Lease | None:
    leases = [lease for lease in leases_in(replies) if incarnation in (None, lease.incarnation)]
    return max(leases, key=lambda lease: (lease.serial, lease.complete), default=None)


def lease_of_job(job: ClusterJob, replies: Replies) -> Lease | None:
    """Return the lease of this run of the job, unless it has none or a witness has fenced it."""
    lease = newest_lease(replies, job.incarnation)
    if lease is None or any(reply.book.fenced >= lease.serial for reply in replies.values()):
        return None
    return lease if lease.started == job.started else None


def is_void(lease: Lease, replies: Replies) -> bool:
    """Return whether a witness that has this lease was told that the job has since started without one."""
    return any(reply.book.void and lease.serial in reply.ages for reply in replies.values())


def combined_status(lease: Lease, replies: Replies) -> LeaseStatus:
    """Combine the witnesses' replies. A tree has the longest time left that any of them gives its guards."""
    grants = []
    for reply in replies.values():
        for guard, holder in reply.book.holders.items():
            if holder.serial <= lease.serial:
                grants.append((reply.silence[guard], holder))

    # A tree that no witness has heard from yet gets a term from the lease's beginning.
    age = max(reply.ages.get(lease.serial, 0) for reply in replies.values())
    # Until the lease is complete, a tree may run without a guard. So no tree is listed.
    trees = range(lease.trees if lease.complete else 0)
    left_by_tree = dict.fromkeys(trees, remaining(lease.term, age))
    nodes: dict[int, str] = {}
    left_on: dict[str, float] = {}
    # Longest silence first, so that `nodes` ends up with the node of each tree's latest renewal.
    for silence, holder in sorted(grants, key=lambda grant: -grant[0]):
        left_on[holder.node] = max(left_on.get(holder.node, 0.0), remaining(holder.term, silence))
        if holder.tree in trees:
            left_by_tree[holder.tree] = max(left_by_tree[holder.tree], remaining(holder.term, silence))
            if holder.serial == lease.serial:
                nodes[holder.tree] = holder.node

    return LeaseStatus(
        incarnation=lease.incarnation,
        term=timedelta(seconds=lease.term),
        left=left_by_tree,
        silent_for=_seconds_since_renewal(lease, replies, trees),
        silent_witnesses=[node for node in lease.witnesses if node not in replies],
        started=lease.started,
        nodes=nodes,
        left_on=left_on,
    )


def _seconds_since_renewal(lease: Lease, replies: Replies, trees: range) -> dict[int, float]:
    """Return by tree how long ago any of these witnesses last saw it renew the lease."""
    silent_for: dict[int, float] = {}
    for reply in replies.values():
        for tree, silence in reply.book.by_tree(lease, reply.renewed).items():
            if tree in trees:
                silent_for[tree] = min(silence, silent_for.get(tree, silence))
    return silent_for
