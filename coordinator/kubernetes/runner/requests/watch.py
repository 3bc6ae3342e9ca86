"""Follows the workloads of all namespaces.

Kubernetes can't select by an annotation. So each kind is listed once, and from then on only its changes are
read: the cost grows with those, and not with the number of workloads (P12).
"""

from __future__ import annotations

import math
from collections.abc import Callable
from datetime import timedelta
from http import HTTPStatus
from typing import Any

from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.protocol.kubernetes_api import KubernetesApi, list_pages

_WATCH_TIME = timedelta(seconds=1)
_ABSENT_SECONDS = 60
"""For so long, a kind that is not installed is not asked for again."""


class WorkloadWatch:
    """:param path: that of one kind's list.
    :param on_object: gets each workload, and then each new version of one, at least once.
    :param on_gone: gets a test for the uids of this kind's workloads that are deleted.
    """

    def __init__(
        self,
        api: KubernetesApi,
        path: str,
        on_object: Callable[[Any], None],
        on_gone: Callable[[Callable[[str], bool]], None],
    ) -> None:
        self._api = api
        self._path = path
        self._on_object = on_object
        self._on_gone = on_gone
        self._version = ""
        self._absent_at = -math.inf

    def poll(self) -> None:
        """Report what has changed. If a callback raises, the next call reports that again."""
        if not self._version:
            if runtime.monotonic() - self._absent_at > _ABSENT_SECONDS:
                self._list()
            return
        changes = self._api.changes_since(self._path, self._version, _WATCH_TIME)
        if changes is None:
            self._version = ""
        for kind, workload in changes or ():
            if kind != "BOOKMARK":
                self._on_object(workload)
            if kind == "DELETED":
                self._on_gone(workload["metadata"]["uid"].__eq__)
            self._version = workload["metadata"]["resourceVersion"]

    def _list(self) -> None:
        uids = set[str]()
        version = ""
        # It is forbidden while the chart's `protect` is off.
        for page in list_pages(self._api, self._path, (HTTPStatus.NOT_FOUND, HTTPStatus.FORBIDDEN)):
            for workload in page["items"]:
                uids.add(workload["metadata"]["uid"])
                self._on_object(workload)
            version = page["metadata"]["resourceVersion"]
        if version:
            self._on_gone(lambda uid: uid not in uids)
        else:
            self._absent_at = runtime.monotonic()
        self._version = version
