"""What `test_rerouting.py` shares with other tests."""

from __future__ import annotations

from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob

NODES = {f"n{n}": {"eth0": [f"10.0.0.{n}"], "docker0": ["172.17.0.1"]} for n in range(1, 8)}
JOB = ClusterJob("job", 1, ["n1", "n2", "n4"], [], "")


def tcp(local: str, remote: str = "") -> dict[str, str]:
    return {
        "kind": "tcp",
        "state": "established" if remote else "listening",
        "local": local,
        "remote": remote,
    }
