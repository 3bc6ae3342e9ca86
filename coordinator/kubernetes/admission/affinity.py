"""Gives the new pods of a saved run an affinity for the nodes that can restore it. Pure.

deploy/kubernetes/templates/steering.yaml says the same in CEL. Both see only the pod and the ConfigMap
`steering`, which has an entry `TOKEN KIND...` for each run with the kinds of node that it avoids.

A pod's affinity can't be changed, so each of its terms becomes two. One avoids those kinds, and admits any
node whose kind is unknown. The other admits the nodes with the run's own label, which ends the wait.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from cw_snapshot.coordinator.kubernetes.admission.wrapping import LWS, controller_of, labels_of
from cw_snapshot.coordinator.records.kubernetes.owners import (
    JOB_SET,
    LEADER_WORKER_SET,
    MPI_JOB,
    owner_kind_at,
)
from cw_snapshot.coordinator.records.kubernetes.run_record import PodRun

KIND_LABEL = "cw-snapshot/kind"
RELEASE_PREFIX = "cw-snapshot/any-"
"""With a run's token, the label of the nodes that it avoids no longer."""
_JOBSET = "jobset.sigs.k8s.io/jobset-name"
_KUBEFLOW = "training.kubeflow.org/"
_INDEX = "batch.kubernetes.io/job-completion-index"
_REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"


def key_of_run(run: PodRun) -> str:
    """Return the key of a run's entry. Pods know only the name of an owner that is not their controller."""
    is_known_by_name = owner_kind_at(run.owner_path) in (JOB_SET, LEADER_WORKER_SET, MPI_JOB)
    key = f"{run.namespace}.{run.owner_path.rpartition('/')[2]}" if is_known_by_name else run.owner_uid
    return ".".join([key, *run.title.split("/")[2:]])


def _keys_of_pod(pod: Any, namespace: str) -> list[str]:
    """Return the keys that the pod's run may have: as a part of its owner, or as all of it."""
    labels = labels_of(pod)
    name = labels.get(_JOBSET, labels.get(f"{LWS}name"))
    if labels.get(f"{_KUBEFLOW}operator-name") == "mpi-operator":
        name = labels.get(f"{_KUBEFLOW}job-name")
    key = f"{namespace}.{name}" if name else controller_of(pod).get("uid", "")
    part = labels.get(f"{LWS}group-index", (pod["metadata"].get("annotations") or {}).get(_INDEX, ""))
    return [f"{key}.{part}", key]


def terms_of(pod: Any) -> list[Any]:
    node_affinity = (pod["spec"].get("affinity") or {}).get("nodeAffinity") or {}
    return list((node_affinity.get(_REQUIRED) or {}).get("nodeSelectorTerms") or ())


def token_of(pod: Any) -> str:
    """Return the token by which a pod was steered; empty if it was not."""
    keys = (expression["key"] for term in terms_of(pod) for expression in term.get("matchExpressions", ()))
    return next((key.removeprefix(RELEASE_PREFIX) for key in keys if key.startswith(RELEASE_PREFIX)), "")


def patch_for(pod: Any, namespace: str, entry_of: Callable[[str], str]) -> list[dict[str, Any]]:
    """Return the JSON patch that steers a pod; empty if its run has no entry."""
    # A kubelet would refuse a pod that was given an unfit node by name.
    if pod["spec"].get("nodeName") or not controller_of(pod):
        return []
    entry = next(filter(None, map(entry_of, _keys_of_pod(pod, namespace))), "")
    if not entry:
        return []
    token, *kinds = entry.split(" ")
    avoids = {"key": KIND_LABEL, "operator": "NotIn", "values": kinds}
    is_released = {"key": RELEASE_PREFIX + token, "operator": "Exists"}
    terms = [
        term | {"matchExpressions": [*term.get("matchExpressions", ()), expression]}
        for expression in (avoids, is_released)
        for term in terms_of(pod) or [{}]
    ]
    affinity = pod["spec"].get("affinity") or {}
    node_affinity = (affinity.get("nodeAffinity") or {}) | {_REQUIRED: {"nodeSelectorTerms": terms}}
    return [{"op": "add", "path": "/spec/affinity", "value": affinity | {"nodeAffinity": node_affinity}}]
