"""Reports what happens to a job as Events on its pods or workload, which `kubectl describe` shows."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from datetime import UTC, datetime, timedelta
from enum import StrEnum
from http import HTTPStatus

from cw_snapshot.coordinator.protocol.kubernetes_api import KubernetesApi, KubernetesApiError
from cw_snapshot.coordinator.records.kubernetes.owners import OWNERS_BY_NAME, owner_kind_at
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
    FAULTY_NODE = "FaultyNode"
    CANNOT_HEAL = "CannotHeal"
    PROTECTED = "Protected"
    SHORT_GRACE = "ShortGrace"
    UNPROTECTED = "Unprotected"
    STARTED_ANEW = "StartedAnew"
    NOT_RESUMED = "NotResumed"
    RESUMABLE = "Resumable"
    REQUEST_DONE = "RequestDone"
    REQUEST_FAILED = "RequestFailed"


_NORMAL = (EventReason.MIGRATED, EventReason.RESTORED, EventReason.PROTECTED, EventReason.REQUEST_DONE)


@dataclass(frozen=True, slots=True)
class EventSubject:
    """The pod or workload that an Event is about. It need not exist any more."""

    kind: str
    """`Pod`, or a name in the table of owners."""
    namespace: str
    name: str
    uid: str

    @classmethod
    def at(cls, path: str, uid: str) -> EventSubject:
        """Return the workload with this API path."""
        *_, namespace, _, name = path.split("/")
        return cls(owner_kind_at(path).name, namespace, name, uid)


def post_event(
    api: KubernetesApi | None,
    namespace: str,
    pod: str,
    reason: EventReason,
    text: str,
    once: str = "",
    uid: str = "",
) -> None:
    """Add an Event to a pod. Nothing happens without a server, its answer, or the right to create Events,
    which is optional.

    :param once: a pod gets no second Event with this word, as long as Kubernetes keeps the first.
    :param uid: the pod's, which saves a request.
    """
    is_in_pod = namespace and pod
    if api is None or not is_in_pod:
        return
    api = replace(api, limit=_LIMIT)
    with suppress(KubernetesApiError):
        uid = uid or api.get(pod_path(namespace, pod), lambda read: read["metadata"]["uid"]) or ""
        metadata = {"name": f"{uid}.{once}"} if once else {"generateName": f"{pod}-"}
        event = _event(metadata, EventSubject("Pod", namespace, pod, uid), reason, text)
        api.change("POST", f"/api/v1/namespaces/{namespace}/events", event)


def post_once(api: KubernetesApi, subject: EventSubject, reason: EventReason, text: str, word: str) -> None:
    """Add an Event, unless its subject has one with this word, or its namespace refuses Events.

    :raises KubernetesApiError: the Event may not exist, so call this again.
    """
    path = f"/api/v1/namespaces/{subject.namespace}/events"
    event = _event({"name": f"{subject.uid}.{word}"}, subject, reason, text)
    status, answer = api.call("POST", path, event, api.limit)
    if status >= HTTPStatus.INTERNAL_SERVER_ERROR or status == HTTPStatus.TOO_MANY_REQUESTS:
        raise KubernetesApiError(host=api.host, path=path, why=f"{status} {answer.get('message')}")


def _event(metadata: dict[str, str], subject: EventSubject, reason: EventReason, text: str) -> object:
    now = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    owner = OWNERS_BY_NAME.get(subject.kind)
    kind = {"apiVersion": owner.api, "kind": owner.kind} if owner else {"apiVersion": "v1"}
    return {
        "metadata": metadata,
        "involvedObject": asdict(subject) | kind,
        "type": "Normal" if reason in _NORMAL else "Warning",
        "reason": reason,
        "message": text[:_LONGEST],
        "source": {"component": "cw-snapshot"},
        "firstTimestamp": now,
        "lastTimestamp": now,
        "count": 1,
    }
