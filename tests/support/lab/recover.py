"""What `test_recover.py` shares with other tests."""

from __future__ import annotations

from cw_snapshot.lab import namespaces
from tests.support.lab.cluster import Cluster

PATIENT = ("--max-pause", "60s")


def places(report) -> list[str]:
    return [tree["to"] for tree in report["trees"]]


def has_tree(cluster: Cluster, node: str) -> bool:
    return "cw-init" in namespaces.processes([cluster.lab.node(node).namespace]).values()
