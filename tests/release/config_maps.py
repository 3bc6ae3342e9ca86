"""Reads documents by key as JSON, and prints the ConfigMaps in which this interpreter's store keeps them."""

from __future__ import annotations

import json
import sys
from typing import Any

from cw_snapshot.coordinator.records.store.kubernetes.store import KubernetesStore

NAMESPACE = "cw-snapshot-store"


class ConfigMapTable:
    """Answers in place of an API server: it creates, gets and selects the ConfigMaps of one namespace."""

    host = "table"

    def __init__(self, config_maps: list[Any]) -> None:
        self.config_maps = config_maps

    def call(self, method: str, path: str, body: Any, limit: object, /, **query: str) -> tuple[int, Any]:
        name = path.removeprefix(f"/api/v1/namespaces/{NAMESPACE}/configmaps").removeprefix("/")
        if method == "POST":
            body["metadata"] |= {"uid": "uid", "resourceVersion": "1"}
            self.config_maps.append(body)
            return 201, body
        assert method == "GET"
        if name:
            named = [one for one in self.config_maps if one["metadata"]["name"] == name]
            return (200, named[0]) if named else (404, {"kind": "Status"})
        label, value = query["labelSelector"].split("=")
        selected = [one for one in self.config_maps if one["metadata"]["labels"].get(label) == value]
        return 200, {"metadata": {}, "items": selected}


def config_maps_of(documents: dict[str, Any]) -> list[Any]:
    table = ConfigMapTable([])
    store = KubernetesStore(table, NAMESPACE)
    for key, document in documents.items():
        store.put(key, document, None)
    return table.config_maps


if __name__ == "__main__":
    print(json.dumps(config_maps_of(json.load(sys.stdin))))
