"""What a user would write to run a pod template as each kind of training, without thought of snapshots.

Each builder returns the objects to apply, with the top owner last. The template's first container is the
training, unless another has the name that the kind requires. The template's restartPolicy is ignored.
"""

from __future__ import annotations

from copy import deepcopy
from functools import partial
from typing import Any

from tests.support.kubernetes.controllers.kinds import REPLICA_SPECS
from tests.support.kubernetes.controllers.objects import add_metadata, manifest
from tests.support.kubernetes.controllers.training_operator import CONTAINERS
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


def _of_training_operator(
    kind: str,
    first_role: str,
    policy: str,
    name: str,
    namespace: str,
    pod_template: dict[str, Any],
    pods: int,
) -> list[dict[str, Any]]:
    """One pod in `first_role` and the others as Workers, with a restartPolicy and no backoffLimit."""
    sizes = {first_role: 1, "Worker": pods - (first_role != "Worker")}
    roles = {
        role: {
            "replicas": size,
            "restartPolicy": policy,
            "template": _adapted(pod_template, CONTAINERS[kind]),
        }
        for role, size in sizes.items()
        if size
    }
    dynamic = {"enableDynamicWorker": True} if kind == "TFJob" else {}  # or an eviction fails it
    return [manifest(kind, name, namespace, {REPLICA_SPECS[kind]: roles} | dynamic)]


pytorchjob = partial(_of_training_operator, "PyTorchJob", "Master", "OnFailure")
paddlejob = partial(_of_training_operator, "PaddleJob", "Master", "OnFailure")
jaxjob = partial(_of_training_operator, "JAXJob", "Worker", "OnFailure")
xgboostjob = partial(_of_training_operator, "XGBoostJob", "Master", "ExitCode")
tfjob = partial(_of_training_operator, "TFJob", "Worker", "OnFailure")


def mpijob(name: str, namespace: str, pod_template: dict[str, Any], pods: int) -> list[dict[str, Any]]:
    """An MPIJob of a Launcher and `pods` - 1 Workers, with OnFailure. Both have the template's command."""
    roles = {
        role: {"replicas": size, "restartPolicy": "OnFailure", "template": _adapted(pod_template)}
        for role, size in (("Launcher", 1), ("Worker", pods - 1))
        if size
    }
    return [manifest("MPIJob", name, namespace, {"mpiReplicaSpecs": roles})]


def volcanojob(name: str, namespace: str, pod_template: dict[str, Any], pods: int) -> list[dict[str, Any]]:
    """A Volcano Job of a master and `pods` - 1 workers, with OnFailure. It completes with its master."""
    tasks = [
        {"name": task, "replicas": size, "template": _adapted(pod_template)}
        for task, size in (("master", 1), ("worker", pods - 1))
        if size
    ]
    for task in tasks:
        task["template"]["spec"]["restartPolicy"] = "OnFailure"
    tasks[0]["policies"] = [{"event": "TaskCompleted", "action": "CompleteJob"}]
    return [manifest("VolcanoJob", name, namespace, {"plugins": {"svc": [], "env": []}, "tasks": tasks})]


def statefulset(name: str, namespace: str, pod_template: dict[str, Any], pods: int) -> list[dict[str, Any]]:
    """A StatefulSet that asks for protection, unless its template opts out. It never finishes."""
    template = _adapted(pod_template)
    own = template.get("metadata", {}).get("labels", {})
    add_metadata(template, "labels", {"cw-snapshot/protect": "true", "app": name} | own)
    spec = {"replicas": pods, "serviceName": name, "selector": {"matchLabels": {"app": name}}}
    return [manifest("StatefulSet", name, namespace, spec | {"template": template})]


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
    if kind.lower() in map(str.lower, [*REPLICA_SPECS, "MPIJob"]):
        return {"spec": {"runPolicy": {"suspend": suspended}}}
    if kind.lower() in ("job", "jobset", "trainjob"):
        return {"spec": {"suspend": suspended}}
    raise ValueError(f"a {kind} can't be suspended")
