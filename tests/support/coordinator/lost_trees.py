"""What `test_lost_trees.py` shares with other tests."""

from __future__ import annotations

from dataclasses import asdict
from datetime import UTC, datetime

from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.storage.format.commit import Commit, NodeManifest

JOB = ClusterJob("job", 1, ["a", "b"], [], "2001")


def commit(number, job):
    nodes = tuple(NodeManifest(node, "0" * 64, 1) for node in job.nodes)
    name, summary = f"20260101T000000Z-{number:08x}", {"cluster_job": asdict(job)}
    return Commit("job", name, job.incarnation, datetime.now(UTC), nodes, summary=summary)
