"""Finds out once which nodes don't answer, so that a view of many jobs waits for a dead node only once."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import TypeVar

from cw_snapshot.coordinator.cluster.agents import Cluster, NodeUnreachableError
from cw_snapshot.coordinator.cluster.jobs import describe_nodes_patiently
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob

_JOBS_AT_ONCE = 16
"""With more, agents answer so late that they count as unreachable."""
_T = TypeVar("_T")


def without_asking(cluster: Cluster, reasons: Mapping[str, str]) -> Cluster:
    """Return the cluster in which each call to these nodes fails at once, with the node's reason."""
    errors = {
        node: NodeUnreachableError(node=node, address=cluster.nodes[node], why=why)
        for node, why in reasons.items()
        if node in cluster.nodes
    }
    return replace(cluster, unreachable={**cluster.unreachable, **errors})


def skipping_unreachable(cluster: Cluster, nodes: Iterable[str], off: Iterable[str] = ()) -> Cluster:
    """Ask these nodes at once, and return the cluster in which each call to the silent ones fails at once.

    The result is for one listing, since the nodes may come back.

    :param off: the nodes that are marked as off. They are not asked.
    """
    cluster = without_asking(cluster, dict.fromkeys(off, "it is marked as off, and was not asked"))
    cluster_to_ask = cluster.only(node for node in nodes if node not in cluster.unreachable)
    if not cluster_to_ask.nodes:
        return cluster
    answers, _ = describe_nodes_patiently("", cluster_to_ask)
    errors = {node: answer for node, answer in answers.items() if isinstance(answer, NodeUnreachableError)}
    return replace(cluster, unreachable={**cluster.unreachable, **errors})


def for_each_job(jobs: Sequence[ClusterJob], ask: Callable[[ClusterJob], _T]) -> dict[str, _T]:
    """Call `ask` for many jobs in parallel, and return its results by job id."""
    pool = runtime.thread_pool(_JOBS_AT_ONCE)
    try:
        return dict(zip((job.id for job in jobs), pool.map(ask, jobs), strict=True))
    finally:
        pool.shutdown(wait=False, cancel_futures=True)  # an interrupted view waits for no node
