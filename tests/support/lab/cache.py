"""What `test_cache.py` shares with other tests."""

from __future__ import annotations

from typing import Any

from tests.support.lab.caches import restore_newest
from tests.support.lab.cluster import Cluster, by_step

ONE_EACH = ("--nproc-per-node", "1")


def roll_back(cluster: Cluster, *nodes: str) -> Any:
    """Restore the newest snapshot that these nodes and the store have. The steps must repeat exactly."""
    cluster.kill()
    before = by_step(cluster.out)
    report = restore_newest(cluster.engine, *nodes)
    cluster.wait_steps(3)
    for rank, steps in by_step(cluster.out).items():
        assert all(before[rank].get(step, value) == value for step, value in steps.items())
    return report


def read_from(report: Any) -> dict[str, set[str]]:
    return {
        node: {source for source, size in facts["source_bytes"].items() if size}
        for node, facts in report["node_facts"].items()
    }
