"""Keeps the cluster file in step with the agents' pods, by watching the EndpointSlices of their Service."""

from __future__ import annotations

import ipaddress
import json
import time
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any, NoReturn

from cw_snapshot.coordinator.config.cluster_file import SCHEMA, STORE_SCHEMA
from cw_snapshot.coordinator.protocol.kubernetes_api import KubernetesApi, KubernetesApiError

_WATCH = timedelta(minutes=1)
_REST = timedelta(seconds=2)
"""The delay between two listings of the agents' pods. It limits the API server's load during a rollout, in
which every agent sees every change.
"""
_LINGER = timedelta(minutes=5)
"""How long a node stays in the cluster file after its agent's pod has gone. Its jobs run on while that pod is
replaced.
"""


def addresses_of(slices: Any) -> dict[str, str]:
    """Return each node's agent address as HOST:PORT, from a discovery.k8s.io/v1 EndpointSliceList.

    Agents that are not ready count, since their nodes may run jobs. A new pod wins over a terminating one.
    """
    candidates = []
    for endpoint_slice in slices["items"]:
        for endpoint in endpoint_slice.get("endpoints") or []:
            address = ipaddress.ip_address(endpoint["addresses"][0])
            host = f"[{address}]" if isinstance(address, ipaddress.IPv6Address) else address
            stays = not endpoint.get("conditions", {}).get("terminating")
            port = int(endpoint_slice["ports"][0]["port"])
            candidates.append((str(endpoint["nodeName"]), stays, f"{host}:{port}"))
    # A node's last entry wins, and a pod that stays sorts after a terminating one.
    return {node: address for node, _, address in sorted(candidates)}


def zones_of(slices: Any) -> dict[str, str]:
    """Return the zone of each node for which an EndpointSliceList names one."""
    zones = {}
    for endpoint_slice in slices["items"]:
        for endpoint in endpoint_slice.get("endpoints") or []:
            if endpoint.get("zone"):
                zones[str(endpoint["nodeName"])] = str(endpoint["zone"])
    return zones


def ready_nodes_of(slices: Any) -> set[str]:
    """Return the nodes that have a ready agent. Kubernetes leaves the condition out if it is unknown."""
    return {
        str(endpoint["nodeName"])
        for endpoint_slice in slices["items"]
        for endpoint in endpoint_slice.get("endpoints") or []
        if endpoint.get("conditions", {}).get("serving", True)
    }


class ClusterFileWriter:
    """Keeps the cluster file, `cluster.json`, up to date with the addresses of the agents' pods. The file is
    in the folder that holds this pod's TLS certificates (:mod:`certificates`).

    :param store: the namespace of the cluster's store; None if each node keeps its own records.
    """

    def __init__(
        self, api: KubernetesApi, namespace: str, service: str, folder: Path, store: str | None = None
    ) -> None:
        self._api = api
        self._head: dict[str, object] = {"schema": SCHEMA}
        if store:
            self._head = {"schema": STORE_SCHEMA, "store": {"kubernetes": {"namespace": store}}}
        self._path = f"/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices"
        self._selector = f"kubernetes.io/service-name={service}"
        self._file = folder / "cluster.json"
        self._seen: dict[str, float] = {}
        """When each node's agent was last listed, in monotonic seconds."""
        self._nodes: dict[str, str] = {}

    def refresh(self, now: float) -> str:
        """List the agents and write the cluster file. Return the list's resource version.

        :param now: monotonic seconds.
        :raises KubernetesApiError: the listing failed; the file is unchanged.
        """
        listing = self._api.get(
            self._path,
            lambda slices: (
                addresses_of(slices),
                zones_of(slices),
                ready_nodes_of(slices),
                str(slices["metadata"]["resourceVersion"]),
            ),
            labelSelector=self._selector,
        )
        if listing is None:
            raise KubernetesApiError(host=self._api.host, path=self._path, why="404 Not Found")
        nodes, zones, ready, version = listing

        # Keep a node whose agent has just gone, unless its Node is deleted too.
        self._seen |= dict.fromkeys(nodes, now)
        for node in self._nodes.keys() - nodes.keys():
            recent = now - self._seen[node] < _LINGER.total_seconds()
            if recent and self._api.get(f"/api/v1/nodes/{node}", bool):
                nodes[node] = self._nodes[node]
        self._nodes = nodes
        self._seen = {node: self._seen[node] for node in nodes}

        identity = {"authority": "ca.pem", "certificate": "coordinator.pem", "key": "coordinator.key"}
        draft = self._file.with_suffix(".new")
        draft.touch(0o600)
        optional = {"zones": zones, "unready": sorted(nodes.keys() - ready)}
        places = {"nodes": nodes} | {key: value for key, value in optional.items() if value}
        draft.write_text(json.dumps({**self._head, **identity, **places}, indent=1))
        draft.replace(self._file)
        return version

    def follow(self, log: Callable[[str], None]) -> NoReturn:
        """Rewrite the cluster file whenever the agents change, for ever. API server errors are logged and
        retried.
        """
        last_logged = ""
        while True:
            try:
                version = self.refresh(time.monotonic())
                self._api.wait_for_change(self._path, version, _WATCH, labelSelector=self._selector)
                state = f"nodes with an agent: {len(self._nodes)}"
            except KubernetesApiError as error:
                state = str(error)
            if state != last_logged:
                last_logged = state
                log(last_logged)
            time.sleep(_REST.total_seconds())
