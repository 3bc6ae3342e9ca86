"""What a user would write to run a pod template as each kind of training, without thought of snapshots.

Each builder returns the objects to apply, with the top owner last. The template's first container is the
training, unless another has the name that the kind requires. The template's restartPolicy is ignored.
"""

from __future__ import annotations

from copy import deepcopy
from typing import Any

from tests.support.kubernetes.controllers.objects import manifest
from tests.support.kubernetes.controllers.trainjob import STEP_LABEL


def _adapted(pod_template: dict[str, Any], container_name: str = "") -> dict[str, Any]:
    template = deepcopy(pod_template)
    template["spec"].pop("restartPolicy", None)
    containers = template["spec"]["containers"]
    if container_name and all(container["name"] != container_name for container in containers):
        containers[0]["name"] = container_name
    return template


def job(name: str, namespace: str, pod_template: dict[str, Any], pods: int) -> list[dict[str, Any]]:
    """An Indexed Job with restartPolicy Never, and no failure policy."""
    template = _adapted(pod_template)
    template["spec"]["restartPolicy"] = "Never"
    spec = {"completionMode": "Indexed", "completions": pods, "parallelism": pods, "template": template}
    return [manifest("Job", name, namespace, spec)]


def jobset(name: str, namespace: str, pod_template: dict[str, Any], pods: int) -> list[dict[str, Any]]:
    """A JobSet of a single Job, with the defaults: OnFailure, a backoffLimit of 6, no failure policy."""
    spec = {"completions": pods, "parallelism": pods, "template": _adapted(pod_template)}
    workers = {"name": "workers", "template": {"spec": spec}}
    return [manifest("JobSet", name, namespace, {"replicatedJobs": [workers]})]


def pytorchjob(name: str, namespace: str, pod_template: dict[str, Any], pods: int) -> list[dict[str, Any]]:
    """A PyTorchJob of a Master and `pods` - 1 Workers, with OnFailure and no backoffLimit."""
    roles = {
        role: {"replicas": size, "restartPolicy": "OnFailure", "template": _adapted(pod_template, "pytorch")}
        for role, size in (("Master", 1), ("Worker", pods - 1))
        if size
    }
    return [manifest("PyTorchJob", name, namespace, {"pytorchReplicaSpecs": roles})]


def trainjob(name: str, namespace: str, pod_template: dict[str, Any], pods: int) -> list[dict[str, Any]]:
    """A TrainingRuntime like Trainer v2.1.0's torch-distributed but with this pod, and a TrainJob of it."""
    template = _adapted(pod_template, "node")
    container = next(entry for entry in template["spec"]["containers"] if entry["name"] == "node")
    trainer = {field: container.pop(field) for field in ("command", "args", "env") if field in container}
    node = {"metadata": {"labels": {STEP_LABEL: "trainer"}}, "spec": {"template": template}}
    runtime = {
        "mlPolicy": {"numNodes": 1, "torch": {"numProcPerNode": "auto"}},
        "template": {"spec": {"replicatedJobs": [{"name": "node", "template": node}]}},
    }
    spec = {"runtimeRef": {"kind": "TrainingRuntime", "name": name}, "trainer": {"numNodes": pods, **trainer}}
    return [
        manifest("TrainingRuntime", name, namespace, runtime),
        manifest("TrainJob", name, namespace, spec),
    ]


def leaderworkerset(
    name: str, namespace: str, pod_template: dict[str, Any], pods: int
) -> list[dict[str, Any]]:
    """A LeaderWorkerSet of a single group. It never finishes: any exit of a container replaces the group."""
    group = {"size": pods, "workerTemplate": _adapted(pod_template)}
    return [manifest("LeaderWorkerSet", name, namespace, {"replicas": 1, "leaderWorkerTemplate": group})]


def suspension(kind: str, suspended: bool) -> dict[str, Any]:
    """The merge patch with which Kueue suspends or resumes an object. `kind` may be in lower case.

    :raises ValueError: the kind has no such field, like LeaderWorkerSet, whose pods Kueue deletes.
    """
    if kind.lower() == "pytorchjob":
        return {"spec": {"runPolicy": {"suspend": suspended}}}
    if kind.lower() in ("job", "jobset", "trainjob"):
        return {"spec": {"suspend": suspended}}
    raise ValueError(f"a {kind} can't be suspended")
