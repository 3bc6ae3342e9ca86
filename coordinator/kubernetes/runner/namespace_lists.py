"""Lists pods and their owners in some namespaces, with requests that don't grow with their number (P12)."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Any

from cw_snapshot.coordinator.protocol.kubernetes_api import KubernetesApi, list_items

_MOST_SINGLE_LISTS = 4
"""So many namespaces are listed one by one. A pilot in a large cluster must not read everybody's pods."""


class NamespaceLists:
    """For one reading. Its methods raise KubernetesApiError, and never return a part of a list."""

    def __init__(self, api: KubernetesApi, namespaces: Collection[str]) -> None:
        self._api = api
        self._namespaces = namespaces
        self._owners: dict[str, dict[tuple[str, str], Any]] = {}
        """By the path of their list, and then by namespace and name."""

    def pods(self, **query: str) -> list[Any]:
        paths = {self._list_path("/api/v1", namespace, "pods") for namespace in self._namespaces}
        return [pod for path in sorted(paths) for pod in self._items(path, **query)]

    def owner(self, path: str) -> Any:
        """A `ReadOwner`. It lists a kind when first asked for it, so one that is not used costs nothing."""
        api_path, _, rest = path.partition("/namespaces/")
        namespace, plural, name = rest.split("/")
        list_path = self._list_path(api_path, namespace, plural)
        if list_path not in self._owners:
            self._owners[list_path] = {
                (owner["metadata"]["namespace"], owner["metadata"]["name"]): owner
                for owner in self._items(list_path)
            }
        return self._owners[list_path].get((namespace, name))

    def _list_path(self, api_path: str, namespace: str, plural: str) -> str:
        scope = f"/namespaces/{namespace}" if len(self._namespaces) <= _MOST_SINGLE_LISTS else ""
        return f"{api_path}{scope}/{plural}"

    def _items(self, path: str, **query: str) -> Iterator[Any]:
        listed = list_items(self._api, path, **query)
        return (item for item in listed if item["metadata"]["namespace"] in self._namespaces)
