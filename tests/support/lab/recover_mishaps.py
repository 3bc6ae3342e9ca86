"""What `test_recover_mishaps.py` shares with other tests."""

from __future__ import annotations

from tests.support.lab.cluster import Cluster
from tests.support.lab.recover import PATIENT


def taken(cluster: Cluster, *run: str, script: str = "exec sleep 1000") -> str:
    cluster.engine.ok("run", "--job-id", "train", "--nodes", "n1,n2", *run, "--", "sh", "-c", script)
    return cluster.take(*PATIENT)["snapshot"]


def recover(cluster: Cluster, *options: str, **how):
    return cluster.engine.ok("recover", "train", "--json", *options, **how).json
