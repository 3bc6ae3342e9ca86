"""When the node of a pod's job counts as dead, by a real API server."""

from __future__ import annotations

import json
from pathlib import Path
from types import SimpleNamespace

import pytest

from cw_snapshot.coordinator.cluster.loss.silence import SilentNodes
from cw_snapshot.coordinator.records.store.interface import StoreConflictError
from cw_snapshot.coordinator.standby import peers
from cw_snapshot.coordinator.standby.pod_hosts import PodHosts, PodNodeSilentError
from cw_snapshot.lab import certificates
from tests.support.kubernetes.api_server import ApiServer

pytestmark = pytest.mark.slow


def test_only_kubernetes_or_the_operator_declares_a_host_dead(server: ApiServer, tmp_path: Path) -> None:
    """None of the hosts has an agent any more, so none is in the cluster file."""
    settings, hosts = server.settings(tmp_path), ["deleted", "fenced", "not-ready", "tainted"]
    certificates.write_certificates("test", {}, tmp_path)
    identity = {"authority": "ca.pem", "certificate": "coordinator.pem", "key": "coordinator.key"}
    settings.cluster.write_text(json.dumps(json.loads(settings.cluster.read_text()) | identity))
    for node in ("own", *hosts):
        server.ask("POST", "/api/v1/nodes", {"metadata": {"name": node}})
    rival = PodHosts.read(settings, "job")
    PodHosts.read(settings, "job").replace(hosts, "deleted/1-1")
    with pytest.raises(StoreConflictError):
        rival.replace(["own"], "own/2-2")

    def doubts(node: str = "own") -> dict[str, str]:
        caller = SimpleNamespace(job="job", node=node, settings=settings, request=SimpleNamespace(trees=1))
        try:
            peers.find_remote_standbys(caller, SilentNodes(0), PodHosts.read(settings, "job"))
        except PodNodeSilentError as error:
            return dict(line.split(": ", 1) for line in error.evidence)
        return {}

    assert [*doubts()] == hosts
    assert "`kubectl taint node tainted node.kubernetes.io/out-of-service=" in doubts()["tainted"]
    for node, taint in (("tainted", "out-of-service"), ("not-ready", "unreachable")):
        taints = [{"key": f"node.kubernetes.io/{taint}", "effect": "NoExecute"}]
        server.ask("PATCH", f"/api/v1/nodes/{node}", {"spec": {"taints": taints}})
    server.ask("DELETE", "/api/v1/nodes/deleted")
    (marks := settings.state_dir / "node-states").mkdir()
    (marks / "fenced.fenced").touch()
    assert [*doubts()] == ["not-ready"]
    assert "name agents after their Nodes" in doubts("unknown")["deleted"]
    server.ask("DELETE", "/api/v1/nodes/not-ready")
    assert not doubts()
