"""The Prometheus metrics of a cluster's nodes and spares. Imports gRPC.

A job's metrics can't tell of a dead node that has no job, or of a cluster that has used its last spare.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from datetime import timedelta

from prometheus_client.core import Metric

from cw_snapshot.coordinator.admin.status.cluster_status import ask_nodes
from cw_snapshot.coordinator.admin.status.outages import NodeOverview, versions_of
from cw_snapshot.coordinator.admin.status.remote_status import describe_error
from cw_snapshot.coordinator.admin.status.slurm_fleet import note_allocations
from cw_snapshot.coordinator.cluster.agents import Cluster, NoClusterError
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.unexpected_errors import log_unexpected
from cw_snapshot.coordinator.policy.metric_help import gauge
from cw_snapshot.coordinator.schedulers.membership import Membership
from cw_snapshot.coordinator.schedulers.slurm_queue import SqueueJob

INTERVAL = timedelta(seconds=30)
"""The time between two rounds of questions to all nodes."""
_MAX_AGE = 4 * INTERVAL
"""Older answers are not exported. A round that hangs must not keep a dead node's metric at 1."""


def read_nodes(settings: Settings, slurm_jobs: Sequence[SqueueJob] = ()) -> list[NodeOverview]:
    """Ask all nodes. The cluster file is read again, since nodes may have been added."""
    if settings.cluster is None:
        raise NoClusterError()
    nodes = ask_nodes(Membership.of(settings).listing(), Cluster.load(settings.cluster))
    note_allocations(nodes, slurm_jobs)
    return list(nodes.values())


class NodeMetrics:
    """Keeps the metrics of the newest round of questions.

    :param wanted: whether this runner is the leader. Other runners ask no node, and export nothing.
    :param log: gets each new reason why the nodes can't be asked.
    """

    def __init__(
        self,
        read: Callable[[], Sequence[NodeOverview]],
        wanted: Callable[[], bool],
        log: Callable[[str], None],
    ) -> None:
        self._read = read
        self._is_leader = wanted
        self._log = log
        self._problem = ""
        self._families: list[Metric] = []
        self._renewed_at = 0.0
        self.silent: set[str] = set()
        """The nodes whose agents have not answered in the newest round."""
        self.other_versions: dict[str, str] = {}
        """Those of them that have another version, each with that version."""

    def families(self) -> list[Metric]:
        """Return the newest metrics. Never waits for a node."""
        if not (self._is_leader() and self._families):
            return []
        is_old = runtime.monotonic() - self._renewed_at > _MAX_AGE.total_seconds()
        return [_checked_metric(False)] if is_old else self._families

    def start(self) -> None:
        """From now on, renew the metrics in a thread."""
        runtime.start_thread(self._follow, name="nodes")

    def _follow(self) -> None:
        while True:
            if self._is_leader():
                self.renew()
                runtime.sleep(INTERVAL.total_seconds())
            else:
                self._families = []  # they would be old when this runner leads again
                runtime.sleep(INTERVAL.total_seconds() / 10)

    def renew(self) -> None:
        """Ask the nodes. If that fails, the metrics say so, and tell nothing of nodes or spares."""
        try:
            nodes = self._read()
            self._renewed_at = runtime.monotonic()
        except Exception as error:  # the next round may work
            log_unexpected(error)
            problem = f"the nodes can't be asked for their metrics: {describe_error(error)}"
            if problem != self._problem:
                self._log(problem)
            self._problem = problem
            self._families = [_checked_metric(False)]
        else:
            self._problem = ""
            self.silent = {node.name for node in nodes if not node.answers}
            self.other_versions = versions_of(nodes)
            self._families = [_checked_metric(True), *_node_families(nodes)]


def _checked_metric(could_ask: bool) -> Metric:
    return gauge("nodes_checked", could_ask)


def _node_families(nodes: Sequence[NodeOverview]) -> Iterator[Metric]:
    up = gauge("node_up")
    for node in nodes:
        up.add_metric([node.name], node.answers)
    yield up
    free_spares = sum(node.is_free_spare for node in nodes)
    yield gauge("free_spares", free_spares)
