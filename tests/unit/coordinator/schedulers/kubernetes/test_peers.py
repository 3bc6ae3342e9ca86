from __future__ import annotations

import subprocess
from pathlib import Path
from typing import Any

import pytest

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.config.cluster_file import ClusterFile, KubernetesConfig
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.protocol.kubernetes_api import KubernetesApi, KubernetesApiError
from cw_snapshot.coordinator.protocol.tls import CertificateError, TlsIdentity
from cw_snapshot.coordinator.schedulers.kubernetes.certificates import issue
from cw_snapshot.coordinator.schedulers.kubernetes.peers import ClusterFileWriter, addresses_of

SLICES = "/apis/discovery.k8s.io/v1/namespaces/ours/endpointslices"


def slices(**nodes: str) -> Any:
    endpoints = [{"nodeName": node, "addresses": [address]} for node, address in nodes.items()]
    items = [{"ports": [{"port": 7431}], "endpoints": endpoints}, {"ports": None, "endpoints": None}]
    return {"metadata": {"resourceVersion": "5"}, "items": items}


def test_a_new_pod_wins_over_a_terminating_one() -> None:
    listed = slices(a="127.0.0.2", b="::1")
    old = {"nodeName": "a", "addresses": ["127.0.0.9"], "conditions": {"terminating": True}}
    listed["items"][0]["endpoints"].append(old)
    assert addresses_of(listed) == {"a": "127.0.0.2:7431", "b": "[::1]:7431"}


def test_the_cluster_file_follows_the_pods(
    api: KubernetesApi, answers: dict[str, Any], tmp_path: Path
) -> None:
    peers, file = ClusterFileWriter(api, "ours", "agents", tmp_path), tmp_path / "cluster.json"
    answers[SLICES] = slices(moved="127.0.0.1", replaced="127.0.0.2", deleted="127.0.0.3")
    peers.refresh(0)
    answers |= {SLICES: slices(moved="127.0.0.4"), "/api/v1/nodes/replaced": {"kind": "Node"}}
    peers.refresh(1)
    assert Cluster.load(file).nodes == {"moved": "127.0.0.4:7431", "replaced": "127.0.0.2:7431"}
    peers.refresh(1000)
    answers[SLICES] = 500
    with pytest.raises(KubernetesApiError):
        peers.refresh(2000)
    assert list(Cluster.load(file).nodes) == ["moved"]


@pytest.mark.parametrize("store", [None, "ours-store"])
def test_only_manifests_that_name_a_store_get_one(
    api: KubernetesApi, answers: dict[str, Any], tmp_path: Path, store: str | None
) -> None:
    answers[SLICES] = slices(a="127.0.0.1")
    ClusterFileWriter(api, "ours", "agents", tmp_path, store).refresh(0)
    file = ClusterFile.load(tmp_path / "cluster.json")
    assert (file.store, file.warnings) == (store and KubernetesConfig(store), ())


def test_certificates_serve_one_purpose_each(tmp_path: Path) -> None:
    def openssl(line: str) -> bool:
        return subprocess.run(["openssl", *line.split()], cwd=tmp_path, check=False).returncode == 0

    assert openssl("req -x509 -newkey rsa:2048 -nodes -subj /CN=test -keyout tls.key -out tls.crt")
    node = f"{'n' * 60}.example"  # too long for a common name
    issue(tmp_path / "tls.crt", tmp_path / "tls.key", node, tmp_path)
    assert openssl(f"verify -CAfile ca.pem -purpose sslserver -verify_hostname {node} node.pem")
    assert openssl("verify -CAfile ca.pem -purpose sslclient coordinator.pem")
    assert not openssl("verify -CAfile ca.pem -purpose sslclient node.pem")
    assert (tmp_path / "coordinator.key").stat().st_mode & 0o077 == 0
    with pytest.raises(CertificateError, match="not a self-signed CA"):
        issue(tmp_path / "node.pem", tmp_path / "node.key", node, tmp_path)


def test_the_cluster_file_has_the_nodes_zones(
    api: KubernetesApi, answers: dict[str, Any], tmp_path: Path
) -> None:
    answers[SLICES] = slices(a="127.0.0.1", b="127.0.0.2")
    answers[SLICES]["items"][0]["endpoints"][0]["zone"] = "west"
    ClusterFileWriter(api, "ours", "agents", tmp_path).refresh(0)
    file = ClusterFile.load(tmp_path / "cluster.json")
    assert (file.zones, file.warnings) == ({"a": "west"}, ())


def test_an_unready_node_is_called_only_if_its_kernel_answers(
    api: KubernetesApi, answers: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    answers[SLICES] = slices(ready="127.0.0.1", without_kubelet="127.0.0.2", dead="127.0.0.3")
    for endpoint in answers[SLICES]["items"][0]["endpoints"]:
        endpoint["conditions"] = {"serving": endpoint["nodeName"] == "ready"}
    ClusterFileWriter(api, "ours", "agents", tmp_path).refresh(0)
    cluster = Cluster.load(tmp_path / "cluster.json")
    probed = []

    def try_port(host: str, _port: int, _seconds: float) -> None:
        probed.append(host)
        if host == "127.0.0.3":
            raise TimeoutError

    monkeypatch.setattr(runtime, "try_port", try_port)
    monkeypatch.setattr(TlsIdentity, "client", lambda _: None)
    clients = cluster.new_clients(list(cluster.nodes))
    assert [node for node, client in clients.items() if client.known_error] == ["dead"]
    assert sorted(probed) == ["127.0.0.2", "127.0.0.3"]
