"""What a migration leaves on nodes and pods, and how it is removed: on a real API server, with the shipped
roles.
"""

from __future__ import annotations

import json
import secrets
from pathlib import Path
from typing import Any

import pytest

from cw_snapshot.coordinator.operations.migration.pods import settle_abandoned
from cw_snapshot.coordinator.protocol.kubernetes_api import KubernetesApi
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore
from cw_snapshot.coordinator.schedulers.kubernetes import pod_release
from cw_snapshot.coordinator.schedulers.kubernetes.pod_release import ReleasedPod
from cw_snapshot.coordinator.schedulers.kubernetes.pods import MIGRATING, pod_path, taints_of
from tests.support.kubernetes.api_server import ApiServer
from tests.support.kubernetes.chart import healing_rights
from tests.support.kubernetes.cluster import until

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module", autouse=True)
def rights(server: ApiServer) -> None:
    server.apply(healing_rights())
    limit = server.agent.limit
    until("the role applies", lambda: server.agent.call("GET", "/api/v1/pods", None, limit)[0] == 200)


@pytest.fixture
def node(server: ApiServer) -> str:
    name = f"node-{secrets.token_hex(4)}"
    server.ask("POST", "/api/v1/nodes", {"metadata": {"name": name}})
    return name


def read(server: ApiServer, node: str) -> Any:
    return server.ask("GET", f"/api/v1/nodes/{node}")


def test_a_cordon_during_a_migration_stays(server: ApiServer, node: str, tmp_path: Path) -> None:
    before = read(server, node)
    pod_release.taint(server.agent, node, "nlp.big")
    assert not read(server, node)["spec"].get("unschedulable"), "`kubectl cordon` would send nothing"
    server.ask("PATCH", f"/api/v1/nodes/{node}", {"spec": {"unschedulable": True}})
    settle_abandoned(server.settings(tmp_path), server.agent, pytest.fail)
    after = read(server, node)
    assert after["spec"] == {**before["spec"], "unschedulable": True}
    assert not {"labels", "annotations"} & after["metadata"].keys()


def test_two_jobs_leave_one_node(server: ApiServer, node: str) -> None:
    before = taints_of(read(server, node))
    for job in ("nlp.big", "nlp.big", "vision.small"):
        pod_release.taint(server.agent, node, job)
    pod_release.untaint(server.agent, node, "nlp.big")
    assert pod_release.tainted_nodes(server.agent) == [(node, "vision.small")]
    assert len(taints_of(read(server, node)) - before) == 1
    pod_release.untaint(server.agent, node, "vision.small")
    assert (pod_release.tainted_nodes(server.agent), taints_of(read(server, node))) == ([], before)


def test_a_taint_that_another_adds_meanwhile_stays(
    server: ApiServer, node: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    pod_release.taint(server.agent, node, "nlp.big")
    get = KubernetesApi.get

    def overtaken(*arguments: Any, **options: Any) -> Any:
        monkeypatch.undo()
        found = get(*arguments, **options)
        taints = [*found["spec"]["taints"], {"key": "repair", "effect": "NoSchedule"}]
        server.ask("PATCH", f"/api/v1/nodes/{node}", {"spec": {"taints": taints}})
        return found

    monkeypatch.setattr(KubernetesApi, "get", overtaken)
    pod_release.untaint(server.agent, node, "nlp.big")
    assert taints_of(read(server, node)) == {"node.kubernetes.io/not-ready", "repair"}


def marked_pod(server: ApiServer, namespace: str, job: str) -> str:
    """Make a namespace with a Job, and a pod of that whose mark names `job`. Returns the pod's path."""
    server.ask("POST", "/api/v1/namespaces", {"metadata": {"name": namespace}})
    server.ask("POST", f"/api/v1/namespaces/{namespace}/serviceaccounts", {"metadata": {"name": "default"}})
    spec = {"restartPolicy": "Never", "nodeName": "n1", "containers": [{"name": "train", "image": "none"}]}
    body = {"metadata": {"name": "big"}, "spec": {"template": {"spec": spec}}}
    uid = server.ask("POST", f"/apis/batch/v1/namespaces/{namespace}/jobs", body)["metadata"]["uid"]
    metadata = {
        "name": "big-0",
        "labels": {MIGRATING: "true"},
        "annotations": {MIGRATING: json.dumps({"job": job, "tree": 0})},
        "ownerReferences": [{"apiVersion": "batch/v1", "kind": "Job", "name": "big", "uid": uid}],
    }
    server.ask("POST", pod_path(namespace), {"metadata": metadata, "spec": spec})
    return pod_path(namespace, "big-0")


@pytest.mark.parametrize("named", ["{own}.big", "{other}.big", "{other}.unknown", "../no id"])
def test_a_mark_locks_only_a_job_of_its_own_namespace(
    server: ApiServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, named: str
) -> None:
    settings, own, other = server.settings(tmp_path), *(f"team-{secrets.token_hex(4)}" for _ in range(2))
    jobs = ClusterJobStore.of(settings)
    for namespace in (own, other):
        jobs.save(ClusterJob(f"{namespace}.big", 0, ["n1", "n2"], [], "", owner=f"kubernetes:{namespace}"))
    path, locked = marked_pod(server, own, named.format(own=own, other=other)), []
    lock = ClusterJobStore.restart_lock
    monkeypatch.setattr(ClusterJobStore, "restart_lock", lambda us, job: locked.append(job) or lock(us, job))
    settle_abandoned(settings, server.agent, print)
    assert locked == [f"{own}.big"] * (named == "{own}.big")
    assert not ReleasedPod.find(server.agent)
    assert "deletionTimestamp" not in server.ask("GET", path)["metadata"]
