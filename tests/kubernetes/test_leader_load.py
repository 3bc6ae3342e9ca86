"""The leader's requests for 5,000 jobs, on a real API server with the chart's roles. `-s` shows them."""

from __future__ import annotations

import base64
import json
import time
from functools import partial
from urllib.request import urlopen

import pytest

from cw_snapshot.coordinator.protocol.kubernetes_api import KubernetesApi
from tests.support.kubernetes import chart
from tests.support.kubernetes.api_server import api_server
from tests.support.kubernetes.cluster import until
from tests.support.kubernetes.large_cluster import CountedLeader, PagingServer, add_jobs, leaders_settings

JOBS = 5000
KINDS = {"namespaces": "Namespace", "configmaps": "ConfigMap", "pods": "Pod", "jobs": "Job"}
PUTS_AT_ONCE = 128
"""etcd's limit for a transaction."""


def copy_to_etcd(objects: PagingServer, url: str) -> None:
    """Creating 40,000 objects through the API server would take many minutes."""
    puts = []
    for plural, kind in KINDS.items():
        for (namespace, name), api_object in objects.lists[plural].items():
            del api_object["metadata"]["resourceVersion"]
            key = "/".join(filter(None, ("/registry", plural, namespace, name)))
            value = json.dumps({"apiVersion": "v1", "kind": kind} | api_object)
            put = {"key": key, "value": value}
            puts.append({"requestPut": {part: base64.b64encode(put[part].encode()).decode() for part in put}})
    for start in range(0, len(puts), PUTS_AT_ONCE):
        transaction = json.dumps({"success": puts[start : start + PUTS_AT_ONCE]}).encode()
        urlopen(f"{url}/v3/kv/txn", transaction, timeout=60).close()  # noqa: S310 (on loopback)


@pytest.mark.slow
def test_a_round_makes_at_most_100_requests(tmp_path, monkeypatch):
    objects = PagingServer()
    with monkeypatch.context() as in_memory:
        in_memory.setattr(KubernetesApi, "_request", lambda _, *request: objects.request(*request))
        add_jobs(objects, leaders_settings(tmp_path / "memory"), JOBS, namespaces=200)
    with api_server(tmp_path) as server:
        server.apply(
            chart.manifests("store.yaml", "runs.yaml", "steering.yaml", "healing.yaml", healing=True)
        )
        copy_to_etcd(objects, server.etcd)
        for path in ("/api/v1/pods", "/api/v1/configmaps", "/apis/batch/v1/jobs"):
            first_item = partial(server.admin.call, "GET", path, None, server.admin.limit, limit="1")
            until("its cache has caught up", lambda ask=first_item: ask()[0] == 200)
        leader = CountedLeader(leaders_settings(tmp_path / "leader", server.port, tmp_path), monkeypatch)
        for name in ("first", "second"):
            began, cpu_before = time.monotonic(), time.process_time()
            requests = leader.round()
            seconds = f"{time.monotonic() - began:.1f} s, {time.process_time() - cpu_before:.1f} s of CPU"
            print(f"{name} round: {requests.total()} requests, {seconds}", requests)
            assert requests.total() <= 100
            assert (len(leader.fleet.view().jobs), leader.lines) == (JOBS, [])
