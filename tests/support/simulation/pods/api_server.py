"""Kubernetes' API server in memory, as the far end of `KubernetesApi`.

It has versions, conflicts and selectors, and is silent while it is away. It has no cache, watches or roles.
"""

from __future__ import annotations

import io
import json
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from http import HTTPStatus
from http.client import HTTPException
from itertools import count
from typing import Any

from cw_snapshot.coordinator.protocol.kubernetes_api import KubernetesApi, KubernetesApiError
from cw_snapshot.coordinator.records.kubernetes.owners import OWNERS
from tests.support.kubernetes.selectors import meets
from tests.support.simulation.network import network
from tests.support.simulation.scheduler import EPOCH, Machine, scheduler
from tests.support.simulation.store import store
from tests.support.simulation.twins.requests import request_faults

_KINDS = ("namespaces", "nodes", "pods", "jobs", "events", "configmaps", "leases", "csinodes")
_WATCHED = {owner.path() for owner in OWNERS}
_RETRY = 1.0
_FAILURE = (HTTPStatus.INTERNAL_SERVER_ERROR, {"kind": "Status", "message": "request timed out"})
_KEY = "cw-snapshot/key"


def timestamp(at: float) -> str:
    """Return a virtual time as Kubernetes writes it, in whole seconds."""
    return datetime.fromtimestamp(int(EPOCH + at), UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def _fields(api_object: Any) -> dict[str, str]:
    parts = ((part, api_object.get(part, {})) for part in ("spec", "status"))
    return {
        f"{part}.{name}": "true" if value is True else value
        for part, fields in parts
        for name, value in fields.items()
    }


def _merge(target: dict[str, Any], patch: Mapping[str, Any]) -> None:
    for key, value in patch.items():
        if value is None:
            target.pop(key, None)
        elif isinstance(value, dict):
            _merge(target.setdefault(key, {}), value)
        else:
            target[key] = value


class MemoryApiServer:
    def __init__(self) -> None:
        self.machine = Machine("api-server", "127.77.0.249")
        self.lists: defaultdict[str, dict[str, Any]] = defaultdict(dict)
        """The objects by the path of their list, and by name. Kubernetes' own parts change them in place."""
        self.pod_removers: dict[str, Callable[[bool], None]] = {}
        """By a pod's name, what begins its deletion. It is told whether that is an eviction."""
        self._versions = count(1)

    def create(self, path: str, api_object: dict[str, Any]) -> dict[str, Any]:
        metadata = api_object["metadata"]
        version = next(self._versions)
        metadata.setdefault("name", f"{metadata.get('generateName')}{version}")
        metadata.setdefault("uid", f"uid-{version}")
        metadata |= {"resourceVersion": str(version), "creationTimestamp": timestamp(scheduler.now)}
        self.lists[path][metadata["name"]] = api_object
        return api_object

    def serve(self, method: str, path: str, query: Mapping[str, str], body: Any) -> tuple[HTTPStatus, Any]:
        if path.endswith("/selfsubjectaccessreviews"):
            return HTTPStatus.CREATED, {"status": {"allowed": True}}
        if path.rpartition("/")[2] in _KINDS and path not in _WATCHED:
            return self._serve_list(method, path, query, body)
        is_eviction = path.endswith("/eviction")
        list_path, _, name = path.removesuffix("/eviction").rpartition("/")
        objects = self.lists[list_path]
        if name not in objects:
            return HTTPStatus.NOT_FOUND, {"kind": "Status"}
        stored = objects[name]
        if method == "GET":
            return HTTPStatus.OK, stored
        version = (body.get("preconditions") or body.get("metadata") or {}).get("resourceVersion")
        if version not in (None, stored["metadata"]["resourceVersion"]):
            return HTTPStatus.CONFLICT, {"kind": "Status"}
        if list_path.endswith("/pods") and (is_eviction or method == "DELETE"):
            if "dryRun" not in query:
                self.pod_removers[name](is_eviction)
            return HTTPStatus.OK, stored
        if method == "DELETE":
            return HTTPStatus.OK, objects.pop(name)
        if method == "PUT":
            lasting = {key: stored["metadata"][key] for key in ("uid", "creationTimestamp")}
            stored.clear()
            stored["metadata"] = lasting
        _merge(stored, body)
        stored["metadata"]["resourceVersion"] = str(next(self._versions))
        return HTTPStatus.OK, stored

    def _serve_list(
        self, method: str, path: str, query: Mapping[str, str], body: Any
    ) -> tuple[HTTPStatus, Any]:
        objects = self.lists[path]
        if method == "POST":
            if body["metadata"].get("name") in objects:
                return HTTPStatus.CONFLICT, {"kind": "Status"}
            if path.endswith("/events"):
                scheduler.note(f"{body['reason']}: {body['message']}", "Event")
            if "document.json" in body.get("data", ()) and "dryRun" not in query:
                store.on_put(body["metadata"]["annotations"][_KEY], json.loads(body["data"]["document.json"]))
            return HTTPStatus.CREATED, body if "dryRun" in query else self.create(path, body)
        if path == "/api/v1/pods":
            objects = {
                name: pod
                for key, pods in self.lists.items()
                if key.endswith("/pods")
                for name, pod in pods.items()
            }
        items = [
            item
            for item in objects.values()
            if meets(query.get("labelSelector", ""), item["metadata"].get("labels", {}))
            and meets(query.get("fieldSelector", ""), _fields(item))
        ]
        return HTTPStatus.OK, {"metadata": {}, "items": items}


api_server = MemoryApiServer()


class _Response(io.BytesIO):
    def __init__(self, status: HTTPStatus, content: Any) -> None:
        super().__init__(json.dumps(content).encode())
        self.status = status
        self.reason = status.phrase


@contextmanager
def request(
    api: KubernetesApi,
    method: str,
    path: str,
    query: Mapping[str, str],
    limit: timedelta,
    body: object = None,
) -> Iterator[_Response]:
    """Stands in for `KubernetesApi._request`. A write that fails may have been served."""
    machine = scheduler.process.machine
    deadline = scheduler.now + limit.total_seconds()

    def cross_network() -> None:
        scheduler.sleep(network.latency(machine, api_server.machine))
        while not network.connects(machine, api_server.machine):
            if scheduler.now >= deadline:
                raise KubernetesApiError(host=api.host, path=path, why="timed out") from TimeoutError()
            scheduler.sleep(min(_RETRY, deadline - scheduler.now))

    scheduler.call(f"api {method} {path}")
    cross_network()
    fails = request_faults.fails(f"{method} {path}")
    is_served = not fails or (method != "GET" and scheduler.random.random() < 0.3)
    answer = api_server.serve(method, path, query, json.loads(json.dumps(body or {}))) if is_served else ()
    response = _Response(*(_FAILURE if fails else answer))
    if method != "GET":
        cross_network()
    try:
        yield response
    except HTTPException as error:
        raise KubernetesApiError(host=api.host, path=path, why=error) from error
