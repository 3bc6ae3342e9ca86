"""Spares and node states for a cluster without a scheduler, such as a lab, from :mod:`membership`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.coordinator.schedulers.membership import Membership
from cw_snapshot.coordinator.schedulers.scheduler import NodeState, NoSparesError, Scheduler
from cw_snapshot.errors import CwError, ExitCode


class NodeOutOfServiceError(CwError):
    """Node {node} is out of service: {reason}

    Fix: choose another node. If this node is healthy again: `cw-snapshot cluster resume {node}`.
    """

    code = "node-out-of-service"
    exit_code = ExitCode.REFUSED


@dataclass(frozen=True)
class PlainScheduler(Scheduler):
    """Stands in for a scheduler on a cluster that has none: any idle node that is neither off nor drained can
    be a spare.
    """

    job: ClusterJob
    members: Membership

    def states(self, nodes: Sequence[str]) -> dict[str, NodeState]:
        return self.members.states(nodes)

    def spares(self, count: int, *, idle: Sequence[str], plan_only: bool = False) -> list[str]:
        pool = self.members.pool()
        states = self.states([node for node in idle if node not in self.job.nodes])
        flaws = {node: unfit_reason(node, state, pool) for node, state in states.items()}
        fit = [node for node, flaw in flaws.items() if not flaw]
        if len(fit) < count:
            raise NoSparesError.of(self.job.id, count, len(fit), flaws)
        return fit[:count]

    def claim(self, nodes: Sequence[str]) -> None:
        for node, state in self.states(nodes).items():
            if state.off or state.draining:
                raise NodeOutOfServiceError(node=node, reason=state.reason)

    def release(self, nodes: Sequence[str]) -> None:
        """Do nothing: this scheduler reserves no nodes."""

    def leave(self, node: str, reason: str | None) -> None:
        if reason is not None:
            self.members.drain(node, reason)


def unfit_reason(node: str, state: NodeState, pool: Sequence[str] | None) -> str:
    """Return why an idle node can't be a spare, or "" if it can.

    :param pool: the only nodes that may be spares; None for any.
    """
    if state.off or state.draining:
        return f"{'off' if state.off else 'drained'} ({state.reason})"
    return "" if pool is None or node in pool else "not among the cluster's spares"
