"""Has a Job make a second pod of one index, by tainting the first pod's node and taking that pod out of the
Job; and undoes both. See docs/internals/migration.md#migrating-pods.

A migration needs that second pod as its destination. "Job" is Kubernetes' object, and "job" is ours.

Each change is one request, which also marks its pod or node with the job's id, by the label and annotation
`MIGRATING`. So whoever is killed, the marks tell what is left to do. In a patch, None deletes a key.
"""

from __future__ import annotations

import hashlib
import json
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from http import HTTPStatus
from typing import Any

from cw_snapshot.coordinator.protocol.kubernetes_api import KubernetesApi, KubernetesApiError
from cw_snapshot.coordinator.schedulers.kubernetes.pods import CORDON, MIGRATING, pod_path, true_conditions

CONTROLLER = "batch.kubernetes.io/controller-uid"
"""The label by which a Job selects its pods."""
INDEX = "batch.kubernetes.io/job-completion-index"
_CORDONED_BECAUSE = "cw-snapshot/cordoned-because"
_TAINT = "status-taint.cluster-autoscaler.kubernetes.io/cw-snapshot"
"""How the key of our taints begins. With another prefix, the cluster autoscaler could expect new nodes to
have the taint too, and add none ("Status taints" in its FAQ).
"""
_DIGITS = 16
"""How much of the hash of a job's id is in the key of its taint. The id itself may not fit there."""
_TRIES = 10


def _job_reference(pod: Any) -> Any:
    for owner in pod["metadata"].get("ownerReferences", ()):
        if (owner["apiVersion"], owner["kind"]) == ("batch/v1", "Job"):
            return owner
    return None


def job_of(api: KubernetesApi, pod: Any) -> Any:
    """Return the batch/v1 Job that owns a pod, also a released one; None if there is none."""
    owner = _job_reference(pod)
    if owner is None:
        return None
    path = f"/apis/batch/v1/namespaces/{pod['metadata']['namespace']}/jobs/{owner['name']}"
    job = api.get(path, dict, cached=False)
    return job if job and job["metadata"]["uid"] == owner["uid"] else None


def _mark(note: str | None) -> dict[str, Any]:
    """Return the metadata of a patch that marks an object; with None, of one that removes the mark."""
    label = "true" if note else None
    return {"labels": {MIGRATING: label}, "annotations": {MIGRATING: note}}


def _items(api: KubernetesApi, path: str, selector: str, *, cached: bool = False) -> list[Any]:
    return api.get(path, lambda listing: list(listing["items"]), cached=cached, labelSelector=selector) or []


@dataclass(frozen=True, slots=True)
class ReleasedPod:
    """A running pod that its Job does not count as its own."""

    api: KubernetesApi
    pod: Any
    """The core/v1 Pod, as it was last read."""
    job: str
    """The id of our job, of which the pod runs the tree with the number `tree`."""
    tree: int

    @classmethod
    def release(cls, api: KubernetesApi, pod: Any, job: str, tree: int) -> ReleasedPod:
        """Take a pod out of its Job, which then makes another and counts no failure.

        The Job stays an owner, though not the controller. So deleting the Job still deletes the pod.
        """
        released = cls(api, pod, job, tree)
        metadata = _mark(json.dumps({"job": job, "tree": tree}))
        metadata["labels"][CONTROLLER] = None
        owners = [{**owner, "controller": False} for owner in pod["metadata"]["ownerReferences"]]
        released._patch({**metadata, "ownerReferences": owners})
        return released

    @classmethod
    def find(cls, api: KubernetesApi, namespace: str = "", *, cached: bool = False) -> list[ReleasedPod]:
        """Return the released pods of a namespace, or of all, unless they are being deleted.

        Whoever may edit a pod can forge its mark, so a mark that can't be parsed is skipped.
        """
        released = []
        path = pod_path(namespace) if namespace else "/api/v1/pods"
        for pod in _items(api, path, MIGRATING, cached=cached):
            with suppress(LookupError, TypeError, ValueError, OverflowError, RecursionError):
                note = json.loads(pod["metadata"]["annotations"][MIGRATING])
                if _job_reference(pod) and not pod["metadata"].get("deletionTimestamp"):
                    released.append(cls(api, pod, str(note["job"]), int(note["tree"])))
        return released

    @property
    def name(self) -> str:
        return str(self.pod["metadata"]["name"])

    @property
    def namespace(self) -> str:
        return str(self.pod["metadata"]["namespace"])

    @property
    def node(self) -> str:
        return str(self.pod["spec"].get("nodeName", ""))

    def successors(self) -> list[Any]:
        """Return the Job's pods that have this one's index, oldest first."""
        index = self.pod["metadata"]["labels"][INDEX]
        selector = f"{CONTROLLER}={_job_reference(self.pod)['uid']},{INDEX}={index}"
        pods = _items(self.api, pod_path(self.namespace), selector)
        return sorted(pods, key=lambda pod: str(pod["metadata"]["creationTimestamp"]))

    def put_back(self) -> None:
        """Return the pod to its Job. That adopts it, and deletes the younger pod of the index without
        counting a failure. A Job that has ended adopts nothing, and would have deleted the pod.
        """
        job = job_of(self.api, self.pod)
        if job is None or true_conditions(job) & {"Failed", "Complete"}:
            self.delete()
        else:
            metadata = _mark(None)
            metadata["labels"][CONTROLLER] = job["metadata"]["uid"]
            self._patch(metadata)

    def delete(self) -> None:
        same_pod_only = {"preconditions": {"uid": self.pod["metadata"]["uid"]}}
        self.api.change("DELETE", pod_path(self.namespace, self.name), same_pod_only)

    def _patch(self, metadata: dict[str, Any]) -> None:
        same_pod_only = {"uid": self.pod["metadata"]["uid"]}
        self.api.change("PATCH", pod_path(self.namespace, self.name), {"metadata": metadata | same_pod_only})


def replace_pod(api: KubernetesApi, pod: Any, job: str) -> None:
    """Delete a pod, so that its owner makes another. A Job counts no failure for that."""
    if _job_reference(pod):
        ReleasedPod.release(api, pod, job, int(pod["metadata"]["labels"].get(INDEX, 0)))
    ReleasedPod(api, pod, job, 0).delete()


def cordon(api: KubernetesApi, node: str, reason: str) -> None:
    """Cordon a node until somebody runs `kubectl uncordon`."""
    patch = {"metadata": {"annotations": {_CORDONED_BECAUSE: reason}}, "spec": {"unschedulable": True}}
    api.change("PATCH", f"/api/v1/nodes/{node}", patch)


def cordoned_since(api: KubernetesApi, since: float) -> set[str]:
    """Return the nodes that were cordoned at or after a time, in seconds since 1970.

    The node controller dates the taint that it adds for a cordon (`SwapNodeControllerTaint`).
    """

    def is_recent(node_taint: Any) -> bool:
        added = node_taint["key"] == CORDON and node_taint.get("timeAdded")
        return bool(added) and datetime.fromisoformat(added).timestamp() >= int(since)

    def names(listing: Any) -> set[str]:
        nodes = listing["items"]
        return {
            node["metadata"]["name"] for node in nodes if any(map(is_recent, node["spec"].get("taints", ())))
        }

    return api.get("/api/v1/nodes", names, fieldSelector="spec.unschedulable=true") or set()


def taint(api: KubernetesApi, node: str, job: str) -> None:
    """Keep new pods off a node for the duration of a job's migration.

    A cordon would not do: `kubectl cordon` leaves no trace on a cordoned node, so we would lift an operator's
    with ours. For the same reason each job has a taint of its own.
    """
    _set_taint(api, node, job, wanted=True)


def untaint(api: KubernetesApi, node: str, job: str) -> None:
    _set_taint(api, node, job, wanted=False)


def tainted_nodes(api: KubernetesApi, *, cached: bool = False) -> list[tuple[str, str]]:
    """Return the node and the job of each call of :func:`taint` that has not been undone."""
    nodes = _items(api, "/api/v1/nodes", MIGRATING, cached=cached)
    return [(node["metadata"]["name"], job) for node in nodes for job in _tainted_for(node)]


def _tainted_for(node: Any) -> set[str]:
    notes = node["metadata"].get("annotations", {})
    return {job for key, job in notes.items() if key.startswith(f"{MIGRATING}-")}


def _set_taint(api: KubernetesApi, name: str, job: str, *, wanted: bool) -> None:
    """Add or remove a job's taint on a node.

    A patch replaces a node's whole list of taints, so it is conditional, and repeated after a conflict.
    """
    path = f"/api/v1/nodes/{name}"
    digest = hashlib.sha256(job.encode()).hexdigest()[:_DIGITS]
    our_taint = {"key": f"{_TAINT}-{digest}", "effect": "NoSchedule"}
    for _ in range(_TRIES):
        node = api.get(path, dict, cached=False)
        if node is None:
            return
        other_taints = [
            node_taint
            for node_taint in node["spec"].get("taints", ())
            if node_taint["key"] != our_taint["key"]
        ]
        is_tainted_by_us = wanted or _tainted_for(node) - {job}
        metadata = {
            "resourceVersion": node["metadata"]["resourceVersion"],
            "labels": {MIGRATING: "true" if is_tainted_by_us else None},
            "annotations": {f"{MIGRATING}-{digest}": job if wanted else None},
        }
        patch = {
            "metadata": metadata,
            "spec": {"taints": [*other_taints, our_taint] if wanted else other_taints},
        }
        status, answer = api.call("PATCH", path, patch, api.limit)
        if status in (HTTPStatus.OK, HTTPStatus.NOT_FOUND):
            return
        if status != HTTPStatus.CONFLICT:
            break
    raise KubernetesApiError(host=api.host, path=path, why=f"{status} {answer.get('message')}")
