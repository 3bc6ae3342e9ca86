"""The interface through which recoveries and migrations use a scheduler."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from cw_snapshot.coordinator.schedulers.host_lists import nodes_text
from cw_snapshot.errors import CwError, ExitCode


class NoSparesError(CwError):
    """Job {job} needs more spare nodes than there are: {count} needed, {found} found.

    Fix: free or add a node and start its agent, or name nodes with `recover --spares` or `migrate --to`;
    see docs/guides/healing.md.
    """

    code = "no-spares"
    exit_code = ExitCode.REFUSED

    @classmethod
    def of(cls, job: str, count: int, available: int, flaws: Mapping[str, str]) -> NoSparesError:
        """Return the error for a job, with why each idle node was passed over."""
        return cls(job=job, count=count, found=available, evidence=reasons_by_node(flaws))


def reasons_by_node(reasons: Mapping[str, str]) -> list[str]:
    """Return one line for each reason, with its nodes. Empty reasons are left out."""
    nodes: dict[str, list[str]] = {}
    for node, reason in reasons.items():
        if reason:
            nodes.setdefault(reason, []).append(node)
    return [f"{nodes_text(names)}: {reason}" for reason, names in nodes.items()]


@dataclass(frozen=True, slots=True)
class NodeState:
    """What a scheduler knows about one node."""

    off: bool = False
    """Whether it is certain that nothing runs on the node. A node that merely does not answer is not off."""
    draining: bool = False
    """Whether jobs should leave the node, and no new ones may start there."""
    reason: str = ""


class Scheduler(ABC):
    """The interface to the cluster scheduler, such as Slurm, for one job: it gives node states, grants spare
    nodes and takes nodes back. Every call has a deadline, and raises a `CwError` that explains a refusal.
    """

    @abstractmethod
    def states(self, nodes: Sequence[str]) -> dict[str, NodeState]:
        """Return the state of each of these nodes."""

    @abstractmethod
    def spares(self, count: int, *, idle: Sequence[str], plan_only: bool = False) -> list[str]:
        """Acquire exactly `count` spare nodes for the job from the scheduler, and return their names.

        :param idle: the cluster's nodes that answer and run none of our jobs, best first.
        :param plan_only: acquire nothing, and return the nodes that would probably be granted.
        """

    @abstractmethod
    def claim(self, nodes: Sequence[str]) -> None:
        """Acquire the spare nodes that the user has named."""

    @abstractmethod
    def release(self, nodes: Sequence[str]) -> None:
        """Give back spare nodes that this object acquired and the job did not use."""

    @abstractmethod
    def leave(self, node: str, reason: str | None) -> None:
        """Tell the scheduler that the job has left a node. If a reason is given, also drain the node."""
