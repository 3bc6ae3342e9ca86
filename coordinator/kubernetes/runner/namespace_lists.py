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
        self._owners: dict[tuple[str, str], dict[tuple[str, str], Any]] = {}

    def pods(self, **query: str) -> list[Any]:
        return list(self._items("/api/v1", "pods", **query))

    def owner(self, path: str) -> Any:
        """A `ReadOwner`. It lists a kind when first asked for it, so one that is not used costs nothing."""
        api_path, _, rest = path.partition("/namespaces/")
        namespace, plural, name = rest.split("/")
        if (api_path, plural) not in self._owners:
            self._owners[api_path, plural] = {
                (owner["metadata"]["namespace"], owner["metadata"]["name"]): owner
                for owner in self._items(api_path, plural)
            }
        return self._owners[api_path, plural].get((namespace, name))

    def _items(self, api_path: str, plural: str, **query: str) -> Iterator[Any]:
        paths = [f"{api_path}/namespaces/{namespace}/{plural}" for namespace in sorted(self._namespaces)]
        for path in paths if len(paths) <= _MOST_SINGLE_LISTS else [f"{api_path}/{plural}"]:
            for api_object in list_items(self._api, path, **query):
                if api_object["metadata"]["namespace"] in self._namespaces:
                    yield api_object
