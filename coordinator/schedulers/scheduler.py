"""What recoveries and moves ask of a scheduler."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass

from cw_snapshot.errors import CwError, ExitCode


class NoSparesError(CwError):
    """Job {job} needs more spare nodes than there are: {count} needed, {found} found.

    Fix: free or add a node and start its agent, or name nodes with --to; see docs/guides/failures.md.
    """

    code = "no-spares"
    exit_code = ExitCode.REFUSED


@dataclass(frozen=True, slots=True)
class NodeState:
    """What a scheduler knows about one node."""

    off: bool = False
    """It is certain that nothing runs there. A node that merely does not answer is not off."""
    draining: bool = False
    """Jobs should leave it, and none may come."""
    reason: str = ""


class Scheduler(ABC):
    """The scheduler of one job. Every call has a deadline, and raises a `CwError` that explains a refusal."""

    @abstractmethod
    def states(self, nodes: Sequence[str]) -> dict[str, NodeState]:
        """The state of each of these nodes."""

    @abstractmethod
    def spares(self, count: int, *, idle: Sequence[str], plan_only: bool = False) -> list[str]:
        """Get exactly `count` more nodes for the job.

        :param idle: the cluster's nodes that answer and run none of our jobs, best first.
        :param plan_only: change nothing, and name the likely nodes.
        """

    @abstractmethod
    def claim(self, nodes: Sequence[str]) -> None:
        """Get the spares that the user has named."""

    @abstractmethod
    def release(self, nodes: Sequence[str]) -> None:
        """Return spares that this object got and the job did not use."""

    @abstractmethod
    def leave(self, node: str, reason: str | None) -> None:
        """The job has left a node. With a reason, drain the node."""
