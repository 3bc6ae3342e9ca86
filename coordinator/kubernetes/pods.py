"""What policies need to know about a job's pod. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

_JOBSET = "jobset.sigs.k8s.io/jobset-name"
_CORDON = "node.kubernetes.io/unschedulable"


@dataclass(frozen=True, slots=True)
class Pod:
    """A pod as the API server describes it."""

    node: str
    labels: Mapping[str, str] = field(default_factory=dict)
    owners: tuple[str, ...] = ()
    """KIND/NAME of the objects that own it, and of its JobSet."""
    deleted: bool = False
    """It was evicted, preempted or deleted, and is in its grace period."""
    tolerates_cordon: bool = False

    @classmethod
    def from_json(cls, pod: Any) -> Pod:
        """:param pod: a core/v1 Pod."""
        metadata, spec = pod["metadata"], pod["spec"]
        labels = {key: str(value) for key, value in metadata.get("labels", {}).items()}
        owners = [f"{owner['kind']}/{owner['name']}" for owner in metadata.get("ownerReferences", [])]
        if _JOBSET in labels:
            owners.append(f"JobSet/{labels[_JOBSET]}")
        tolerant = any(
            one.get("key", "") in ("", _CORDON) and one.get("effect", "") in ("", "NoSchedule")
            for one in spec.get("tolerations", [])
        )
        deleted = bool(metadata.get("deletionTimestamp"))
        return cls(str(spec.get("nodeName", "")), labels, tuple(owners), deleted, tolerant)
