"""Spares and node states for a cluster without a scheduler, such as a lab. The cluster file lists the spare
nodes, and names the folder whose files say which nodes are off or drained.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from cw_snapshot._system.given_path import given_path
from cw_snapshot.coordinator.input_files import read_cluster_file
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.coordinator.schedulers.node_state_files import NodeStateFiles
from cw_snapshot.coordinator.schedulers.scheduler import NodeState, NoSparesError, Scheduler
from cw_snapshot.coordinator.settings import Settings, SettingsError
from cw_snapshot.coordinator.trusted_paths import check_file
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

        :raises SettingsError: the cluster file's `spares` or `node_states` can't be used.
        """
        path, folder = settings.cluster, settings.state_dir / "node-states"
        if path is None:
            return cls(job, NodeStateFiles(folder))
        try:
            check_file(path)
            data = read_cluster_file(path)
            pool, states = data.get("spares"), data.get("node_states", str(folder))
            if not isinstance(states, str) or not states or "\0" in states:
                raise ValueError("node_states must be the path of a folder")
            if not isinstance(pool, list | None):
                raise ValueError("spares must be a list of node names")
            nodes = set(data.get("nodes", ()))
            if unknown := [node for node in pool or () if not isinstance(node, str) or node not in nodes]:
                raise ValueError(f"spares: {unknown[0]!r} is not among the nodes")
            return cls(job, NodeStateFiles(path.parent / given_path(states)), pool)
        except (OSError, ValueError, TypeError, AttributeError) as error:
            raise SettingsError(evidence=[f"{path}: {error}"]) from error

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
