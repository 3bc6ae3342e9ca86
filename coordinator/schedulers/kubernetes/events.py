"""Reports what has happened to a job as Events on its pods, which `kubectl describe` shows."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from enum import StrEnum

from cw_snapshot.coordinator.protocol.kubernetes_api import KubernetesApi, KubernetesApiError
from cw_snapshot.coordinator.schedulers.kubernetes.pods import pod_path

_LIMIT = timedelta(seconds=2)
"""The timeout of each request. Nothing should wait long for an Event."""
_LONGEST = 1024
"""How many characters of a message are kept."""


class EventReason(StrEnum):
    """The `reason` of an Event. Users select by it, so the values never change."""

    MIGRATED = "Migrated"
    MIGRATION_FAILED = "MigrationFailed"
    MIGRATION_REFUSED = "MigrationRefused"
    RESTORED = "Restored"
    ROLLED_BACK = "RolledBack"
    CANNOT_HEAL = "CannotHeal"
    PROTECTED = "Protected"
    SHORT_GRACE = "ShortGrace"
    UNPROTECTED = "Unprotected"
    STARTED_ANEW = "StartedAnew"
    NOT_RESUMED = "NotResumed"


_NORMAL = (EventReason.MIGRATED, EventReason.RESTORED, EventReason.PROTECTED)


def post_event(
    api: KubernetesApi | None, namespace: str, pod: str, reason: EventReason, text: str, once: str = ""
) -> None:
    """Add an Event to a pod. Nothing happens without a server, its answer, or the right to create Events,
    which is optional.

    :param once: a pod gets no second Event with this word, as long as Kubernetes keeps the first.
    """
    is_in_pod = namespace and pod
    if api is None or not is_in_pod:
        return
    api = replace(api, limit=_LIMIT)
    now = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    with suppress(KubernetesApiError):
        uid = api.get(pod_path(namespace, pod), lambda pod_object: pod_object["metadata"]["uid"])
        event = {
            "metadata": {"name": f"{uid}.{once}"} if once else {"generateName": f"{pod}-"},
            "involvedObject": dict(apiVersion="v1", kind="Pod", namespace=namespace, name=pod, uid=uid),  # noqa: C408
            "type": "Normal" if reason in _NORMAL else "Warning",
            "reason": reason,
            "message": text[:_LONGEST],
            "source": {"component": "cw-snapshot"},
            "firstTimestamp": now,
            "lastTimestamp": now,
            "count": 1,
        }
        api.change("POST", f"/api/v1/namespaces/{namespace}/events", event)
