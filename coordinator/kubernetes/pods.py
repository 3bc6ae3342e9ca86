"""Parses what policies need to know about a job's pod and its nodes. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

_JOBSET = "jobset.sigs.k8s.io/jobset-name"
CORDON = "node.kubernetes.io/unschedulable"
OUT_OF_SERVICE = "node.kubernetes.io/out-of-service"
"""The taint by which an operator or a fencing controller says that a node is powered off ("Non-graceful node
shutdown handling" in Kubernetes' documentation).
"""
_DRAINS = frozenset(("karpenter.sh/disrupted", "karpenter.sh/disruption", "ToBeDeletedByClusterAutoscaler"))
"""The keys of the taints that show that an autoscaler is draining a node: Karpenter's (one since its version
1.0, one before) and the cluster autoscaler's. These drain a node without cordoning it.
"""


def taints_of(node: Any) -> frozenset[str]:
    """Return the keys of a core/v1 Node's taints."""
    return frozenset(taint["key"] for taint in node.get("spec", {}).get("taints") or [])


def drain_taints(node: Any) -> frozenset[str]:
    """Return the taints of a core/v1 Node that say that an autoscaler is emptying it."""
    return _DRAINS & taints_of(node)


@dataclass(frozen=True, slots=True)
class PodInfo:
    """A pod as the API server describes it."""

    node: str
    labels: Mapping[str, str] = field(default_factory=dict)
    owners: tuple[str, ...] = ()
    """KIND/NAME of each object that owns the pod, and of its JobSet."""
    deleted: bool = False
    """Whether the pod was evicted, preempted or deleted, and is in its grace period."""
    tolerated: frozenset[str] = frozenset()
    """Which of the cordon taint and the autoscalers' drain taints the pod tolerates."""

    @classmethod
    def from_json(cls, pod: Any) -> PodInfo:
        """Parse a core/v1 Pod."""
        metadata, spec = pod["metadata"], pod["spec"]
        labels = {key: str(value) for key, value in metadata.get("labels", {}).items()}
        owners = [f"{owner['kind']}/{owner['name']}" for owner in metadata.get("ownerReferences", [])]
        if _JOBSET in labels:
            owners.append(f"JobSet/{labels[_JOBSET]}")
        keys = {
            one.get("key", "")
            for one in spec.get("tolerations", [])
            if one.get("effect", "") in ("", "NoSchedule")
        }
        tolerated = frozenset(taint for taint in (CORDON, *_DRAINS) if keys & {"", taint})
        deleted = bool(metadata.get("deletionTimestamp"))
        return cls(str(spec.get("nodeName", "")), labels, tuple(owners), deleted, tolerated)
