"""A cluster with thousands of running jobs, and one round of its leader with the requests counted."""

from __future__ import annotations

import io
import json
from collections import Counter, defaultdict
from contextlib import contextmanager
from dataclasses import asdict
from http import HTTPStatus
from itertools import count
from pathlib import Path
from typing import Any

from cw_snapshot.coordinator.config.cluster_file import STORE_SCHEMA
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.slurm_allocation import AllocationEndTimes
from cw_snapshot.coordinator.kubernetes.admission.runs import member_of
from cw_snapshot.coordinator.kubernetes.runner.fleet import KubernetesFleet
from cw_snapshot.coordinator.policy.config.parser import read_policy
from cw_snapshot.coordinator.policy.healing.pods import PodHealing
from cw_snapshot.coordinator.policy.jobs.discovery import running_jobs
from cw_snapshot.coordinator.policy.schedule.clocks import Instant
from cw_snapshot.coordinator.protocol.kubernetes_api import KubernetesApi
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore
from cw_snapshot.coordinator.records.kubernetes.documents import PodRunDocuments
from cw_snapshot.coordinator.records.kubernetes.run_record import PodJobTakes, PodRunRecord, RunGeneration
from cw_snapshot.coordinator.records.store.opening import kubernetes_api
from cw_snapshot.coordinator.schedulers.kubernetes.pods import POD_LABEL
from cw_snapshot.storage.backends.urls import open_backend
from cw_snapshot.storage.catalog.repository import Repository
from tests.support.kubernetes.selectors import meets
from tests.support.kubernetes.table_api import DEFAULT_POLICY, TableApi

_LISTS = {
    "/api/v1": ("namespaces", "nodes", "pods", "configmaps", "events"),
    "/apis/batch/v1": ("jobs",),
    "/apis/apps/v1": ("statefulsets",),
}


class PagingServer:
    """The far end of `KubernetesApi`, in memory. It has pages and label selectors, and no custom resource."""

    def __init__(self) -> None:
        self.lists: defaultdict[str, dict[tuple[str, str], Any]] = defaultdict(dict)
        """By the kind's plural, and then by namespace and name."""
        self._versions = count(1)

    def put(self, plural: str, api_object: Any, namespace: str = "") -> Any:
        version = str(next(self._versions))
        metadata = {"name": version, "namespace": namespace, "uid": f"uid-{version}"} | api_object["metadata"]
        api_object["metadata"] = metadata | {"resourceVersion": version}
        self.lists[plural][metadata["namespace"], metadata["name"]] = api_object
        return api_object

    def serve(self, method: str, path: str, query: dict[str, str], body: Any) -> tuple[int, Any]:
        api = next((api for api in _LISTS if path.startswith(f"{api}/")), None)
        words = path.removeprefix(f"{api}/").split("/")
        namespace, words = (words[1], words[2:]) if len(words) > 2 else ("", words)
        plural, name = [*words, ""][:2]
        objects = self.lists[plural]
        if plural not in _LISTS.get(api, ()) or (name and (namespace, name) not in objects):
            return 404, {"kind": "Status"}
        if method == "DELETE":
            return 200, objects.pop((namespace, name))
        if method != "GET":
            return 201, self.put(plural, body, namespace)
        if name:
            return 200, objects[namespace, name]
        items = [
            item
            for (its_namespace, _), item in objects.items()
            if namespace in ("", its_namespace)
            and meets(query.get("labelSelector", ""), item["metadata"].get("labels", {}))
        ]
        start = int(query.get("continue", 0))
        end = start + int(query.get("limit", len(items)))
        metadata = {"resourceVersion": "1", "continue": str(end) if end < len(items) else ""}
        return 200, {"metadata": metadata, "items": items[start:end]}

    @contextmanager
    def request(self, method, path, query, _limit, body=None):
        """Stands in for `KubernetesApi._request`."""
        status, content = self.serve(method, path, query, body)
        answer = io.BytesIO(b"" if "watch" in query else json.dumps(content).encode())
        vars(answer).update(status=status, reason=HTTPStatus(status).phrase)
        yield answer


def leaders_settings(folder: Path, port: int = 1, logins: Path | None = None) -> Settings:
    """:param logins: the folder of an `ApiServer`, whose account `agent` is used."""
    logins = logins or folder
    (folder / "state").mkdir(0o700, parents=True)
    login = {"authority": str(logins / "ca.pem"), "token_file": str(logins / "agent")}
    store = {"kubernetes": {"namespace": "cw-snapshot-store", "server": f"https://127.0.0.1:{port}", **login}}
    identity = dict.fromkeys(("authority", "certificate", "key"), login["authority"])
    (folder / "cluster.json").write_text(
        json.dumps({"schema": STORE_SCHEMA, **identity, "nodes": {}, "store": store})
    )
    (folder / "repository").mkdir()
    Repository.init(open_backend(folder / "repository"))
    return Settings(folder / "state", cluster=folder / "cluster.json", repository=str(folder / "repository"))


def add_jobs(server: PagingServer, settings: Settings, jobs: int, namespaces: int) -> None:
    """Add running Jobs of two pods, each with a snapshot and all its records."""
    documents = PodRunDocuments.of(settings)
    cluster_jobs = ClusterJobStore.of(settings)
    now = runtime.time()
    server.put("configmaps", {"metadata": {"name": "steering"}}, "cw-snapshot")
    for number in range(namespaces):
        labels = {"cw-snapshot/protect": "true"}
        server.put("namespaces", {"metadata": {"name": f"team-{number}", "labels": labels}})
    for number in range(jobs):
        table = TableApi()
        name, namespace = f"job-{number}", f"team-{number % namespaces}"
        job = table.job(2, name)
        labels = {"batch.kubernetes.io/job-name": name}
        pods = [table.pod(f"{name}-{rank}", job, rank, labels=labels) for rank in range(2)]
        for plural, api_object in (("jobs", job), ("pods", pods[0]), ("pods", pods[1])):
            api_object["metadata"] |= {"namespace": namespace, "creationTimestamp": "2020-01-01T00:00:00Z"}
            server.put(plural, api_object)
        run = member_of(pods[0], lambda _, job=job: job).run
        record = PodRunRecord(run, generation=RunGeneration(0, "adopted", now, has_snapshot=True))
        documents.change(namespace, run.name, lambda _, record=record: record)
        takes = PodJobTakes(record.job, namespace, f"{name}-0", True, "", now)
        documents.store.put(f"takes/{record.job}.json", asdict(takes), None)
        owner, first_pod = f"kubernetes:{namespace}", {POD_LABEL: takes.pod}
        cluster_jobs.save(ClusterJob(record.job, 0, ["n0", "n1"], [], "", labels=first_pod, owner=owner))


class CountedLeader:
    def __init__(self, settings: Settings, monkeypatch) -> None:
        self.settings = settings
        self.lines: list[str] = []
        self.fleet = KubernetesFleet(kubernetes_api(settings), settings, lambda: True, self.lines.append)
        self.fleet.policy = read_policy(DEFAULT_POLICY)
        self._requests = Counter[str]()
        send = KubernetesApi._request

        def counted(api, method, path, *more):
            self._requests[f"{method} {'events' if path.endswith('/events') else path}"] += 1
            return send(api, method, path, *more)

        monkeypatch.setattr(KubernetesApi, "_request", counted)

    def round(self) -> Counter[str]:
        """Run each of the leader's loops once, also the slow ones, and return their requests."""
        self._requests.clear()
        for _, work, _, when in self.fleet.loops():
            if when():
                work()
        running_jobs(self.settings, Instant.now(), self.lines.append, AllocationEndTimes())
        PodHealing(self.settings, self.lines.append)._settle_abandoned()
        return self._requests.copy()
