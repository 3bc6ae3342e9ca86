"""Reads and builds Kubernetes objects, as plain JSON."""

from __future__ import annotations

import hashlib
import time
from copy import deepcopy
from typing import Any

from tests.support.kubernetes.controllers.kinds import API_VERSIONS, kind_field


def manifest(kind: str, name: str, namespace: str, spec: Any) -> dict[str, Any]:
    metadata = {"name": name, "namespace": namespace}
    names = {"apiVersion": API_VERSIONS[kind], "kind": kind_field(kind)}
    return names | {"metadata": metadata, "spec": deepcopy(spec)}


def child_of(owner: Any, kind: str, name: str, template: Any) -> dict[str, Any]:
    """A new object that `owner` controls, with the spec, labels and annotations of `template`."""
    child = manifest(kind, name, owner["metadata"]["namespace"], template["spec"])
    for field in ("labels", "annotations"):
        add_metadata(child, field, template.get("metadata", {}).get(field, {}))
    reference = {
        "apiVersion": owner["apiVersion"],
        "kind": owner["kind"],
        "name": owner["metadata"]["name"],
        "uid": owner["metadata"]["uid"],
        "controller": True,
        "blockOwnerDeletion": True,
    }
    child["metadata"]["ownerReferences"] = [reference]
    return child


def headless_service(owner: Any, name: str, selector: dict[str, Any]) -> dict[str, Any]:
    """The Service by which the cluster's DNS knows the selected pods, also before they are ready."""
    labels = {key: str(value) for key, value in selector.items()}
    spec = {"clusterIP": "None", "selector": labels, "publishNotReadyAddresses": True}
    return child_of(owner, "Service", name, {"spec": spec})


def add_metadata(target: Any, field: str, values: dict[str, Any], prefix: str = "") -> None:
    """Add `values` to the field `labels` or `annotations`, with `prefix` before each key."""
    entries = target.setdefault("metadata", {}).setdefault(field, {})
    entries.update({prefix + key: str(value) for key, value in values.items()})


def env_entries(values: dict[str, Any]) -> list[dict[str, Any]]:
    return [{"name": name, "value": str(value)} for name, value in values.items()]


def digest(text: str) -> str:
    return hashlib.sha1(text.encode(), usedforsecurity=False).hexdigest()


def is_terminating(target: Any) -> bool:
    return "deletionTimestamp" in target["metadata"]


def container_restarts(pod: Any) -> int:
    fields = ("initContainerStatuses", "containerStatuses")
    return sum(status["restartCount"] for field in fields for status in pod["status"].get(field, []))


def conditions(target: Any) -> dict[str, str]:
    """The reasons of the conditions that are true, by their types."""
    listed = target.get("status", {}).get("conditions", [])
    return {entry["type"]: entry.get("reason", "") for entry in listed if entry["status"] == "True"}


def set_condition(target: Any, name: str, reason: str, holds: bool = True) -> None:
    """Record a change of a condition. A condition that was never true stays unlisted."""
    if (name in conditions(target)) == holds:
        return
    now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
    changed = {"type": name, "status": str(holds), "reason": reason, "lastTransitionTime": now}
    others = [entry for entry in target["status"].get("conditions", []) if entry["type"] != name]
    target["status"]["conditions"] = [*others, changed]
