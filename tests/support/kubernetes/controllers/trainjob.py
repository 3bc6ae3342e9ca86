"""Makes the JobSet of a TrainJob from its runtime, following Kubeflow Trainer v2.1.0.

Left out: frameworks other than torch, overrides of pods and initializers, and gang scheduling. Without a
GPU, `auto` means a single process, whatever CPUs the pod asks for.
"""

from __future__ import annotations

from typing import Any

from tests.support.kubernetes.controllers.client import WatchingClient
from tests.support.kubernetes.controllers.objects import (
    add_metadata,
    child_of,
    conditions,
    env_entries,
    set_condition,
)

STEP_LABEL = "trainer.kubeflow.org/trainjob-ancestor-step"
"""Says which Job trains. It is on the Job, and not on its pods."""
_PORT = 29500
_INDEX = "metadata.annotations['batch.kubernetes.io/job-completion-index']"
_CONTAINER_FIELDS = {"image": "image", "command": "command", "args": "args", "resourcesPerNode": "resources"}


def reconcile(client: WatchingClient, job: Any) -> None:
    suspended = job["spec"]["suspend"]
    set_condition(job, "Suspended", "Suspended" if suspended else "Resumed", suspended)
    jobset = client.children(job, "JobSet").get(job["metadata"]["name"])
    if jobset is None:
        reference = job["spec"]["runtimeRef"]
        namespace = job["metadata"]["namespace"] if reference["kind"] == "TrainingRuntime" else None
        runtime = client.named(reference["kind"], namespace, reference["name"])
        if runtime is None:
            raise LookupError(f"the runtime {reference} does not exist")
        client.create(_jobset(job, runtime))
        return
    if jobset["spec"]["suspend"] != suspended:
        client.patch(jobset, {"spec": {"suspend": suspended}})
    for theirs, ours in (("Completed", "Complete"), ("Failed", "Failed")):
        if theirs in conditions(jobset):
            set_condition(job, ours, conditions(jobset)[theirs])


def _jobset(job: Any, runtime: Any) -> Any:
    jobset = child_of(job, "JobSet", job["metadata"]["name"], runtime["spec"]["template"])
    for field in ("labels", "annotations"):
        add_metadata(jobset, field, job["spec"].get(field, {}))
    jobset["spec"]["suspend"] = job["spec"]["suspend"]
    policy = runtime["spec"].get("mlPolicy", {})
    nodes = job["spec"].get("trainer", {}).get("numNodes", policy.get("numNodes", 1))
    for entry in jobset["spec"]["replicatedJobs"]:
        template = entry["template"]
        if template.get("metadata", {}).get("labels", {}).get(STEP_LABEL) != "trainer":
            continue
        entry["replicas"] = 1
        template["spec"] |= {"parallelism": nodes, "completions": nodes}
        for container in template["spec"]["template"]["spec"]["containers"]:
            if container["name"] == "node" and "trainer" in job["spec"]:
                _configure(container, job, policy, nodes)
    return jobset


def _configure(container: Any, job: Any, policy: Any, nodes: int) -> None:
    """Put the TrainJob's settings, and the variables for torchrun, into the training container."""
    trainer = job["spec"]["trainer"]
    container |= {
        field: trainer[setting] for setting, field in _CONTAINER_FIELDS.items() if setting in trainer
    }
    env = [*container.get("env", []), *trainer.get("env", [])]
    if "torch" in policy:
        name = job["metadata"]["name"]
        processes = trainer.get("numProcPerNode", policy["torch"].get("numProcPerNode", "auto"))
        has_gpu = any("gpu" in resource for resource in container.get("resources", {}).get("limits", {}))
        if processes == "auto" and not has_gpu:
            processes = 1
        env += env_entries({"PET_NNODES": nodes, "PET_NPROC_PER_NODE": processes})
        env.append({"name": "PET_NODE_RANK", "valueFrom": {"fieldRef": {"fieldPath": _INDEX}}})
        env += env_entries({"PET_MASTER_ADDR": f"{name}-node-0-0.{name}", "PET_MASTER_PORT": _PORT})
        container.setdefault("ports", []).append({"containerPort": _PORT})
    container["env"] = list({entry["name"]: entry for entry in env}.values())
