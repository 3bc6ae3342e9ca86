"""Spares and node states for a cluster without a scheduler, such as a lab. The cluster file lists the spare
nodes, and names the folder whose files say which nodes are off or drained.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from cw_snapshot.coordinator.cluster_file import ClusterFile, ClusterFileError
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.coordinator.schedulers.node_state_files import NodeStateFiles
from cw_snapshot.coordinator.schedulers.scheduler import NodeState, NoSparesError, Scheduler
from cw_snapshot.coordinator.settings import Settings
from cw_snapshot.errors import CwError, ExitCode


class NodeOutOfServiceError(CwError):
    """Node {node} is out of service: {reason}

    Fix: choose another node. If this one is healthy again, delete its files in {folder}.
    """

    code = "node-out-of-service"
    exit_code = ExitCode.REFUSED


@dataclass(frozen=True)
class PlainScheduler(Scheduler):
    """Stands in for a scheduler on a cluster that has none: any idle node that is neither off nor drained can
    be a spare.
    """

    job: ClusterJob
    marks: NodeStateFiles
    pool: Sequence[str] | None = None
    """The only nodes that may be spares; None for any."""

    @classmethod
    def of(cls, job: ClusterJob, settings: Settings) -> PlainScheduler:
        """Create the scheduler from the cluster file.

        :raises ClusterFileError: the cluster file, or its `node_states`, can't be used.
        """
        folder = settings.state_dir / "node-states"
        if settings.cluster is None:
            return cls(job, NodeStateFiles(folder))
        file = ClusterFile.load(settings.cluster)
        if file.node_states_invalid:
            raise ClusterFileError(path=file.path, why="node_states must be the path of a folder")
        return cls(job, NodeStateFiles(file.node_states or folder), file.spares)

    def states(self, nodes: Sequence[str]) -> dict[str, NodeState]:
        return {node: self.marks.state(node) for node in nodes}

    def spares(self, count: int, *, idle: Sequence[str], plan_only: bool = False) -> list[str]:
        fit, unfit = [], [f"{node}: busy or silent" for node in self.pool or () if node not in idle]
        for node in (node for node in idle if node not in self.job.nodes):
            if flaw := self.unfit_reason(node, self.pool):
                unfit.append(f"{node}: {flaw}")
            else:
                fit.append(node)
        if len(fit) < count:
            evidence = unfit or ["every other node is busy or silent"]
            raise NoSparesError(job=self.job.id, count=count, found=len(fit), evidence=evidence)
        return fit[:count]

    def unfit_reason(self, node: str, pool: Sequence[str] | None) -> str:
        """Return why an idle node can't be a spare, or "" if it can."""
        state = self.marks.state(node)
        if state.off or state.draining:
            return f"{'off' if state.off else 'drained'} ({state.reason})"
        return "" if pool is None or node in pool else "not among the cluster file's spares"

    def claim(self, nodes: Sequence[str]) -> None:
        for node, state in self.states(nodes).items():
            if state.off or state.draining:
                raise NodeOutOfServiceError(node=node, reason=state.reason, folder=self.marks.folder)

    def release(self, nodes: Sequence[str]) -> None:
        """Do nothing: this scheduler reserves no nodes."""

    def leave(self, node: str, reason: str | None) -> None:
        if reason is not None:
            self.marks.drain(node, reason)
