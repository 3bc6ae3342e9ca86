"""The kinds that the controllers use, and minimal definitions of the custom ones."""

from __future__ import annotations

from typing import Any

REPLICA_SPECS = {
    "PyTorchJob": "pytorchReplicaSpecs",
    "PaddleJob": "paddleReplicaSpecs",
    "JAXJob": "jaxReplicaSpecs",
    "XGBoostJob": "xgbReplicaSpecs",
    "TFJob": "tfReplicaSpecs",
}
"""The kinds of Kubeflow's training operator, and the fields with their roles."""
CUSTOM = {
    "JobSet": "jobset.x-k8s.io/v1alpha2",
    **dict.fromkeys(REPLICA_SPECS, "kubeflow.org/v1"),
    "MPIJob": "kubeflow.org/v2beta1",
    "VolcanoJob": "batch.volcano.sh/v1alpha1",
    "TrainJob": "trainer.kubeflow.org/v1alpha1",
    "TrainingRuntime": "trainer.kubeflow.org/v1alpha1",
    "ClusterTrainingRuntime": "trainer.kubeflow.org/v1alpha1",
    "LeaderWorkerSet": "leaderworkerset.x-k8s.io/v1",
}
API_VERSIONS = {"Pod": "v1", "Service": "v1", "Job": "batch/v1", "StatefulSet": "apps/v1", **CUSTOM}

_REPLICATED_JOB = {
    "replicas": 1,
    "groupName": "default",
    "template": {"spec": {"completionMode": "Indexed", "template": {"spec": {"restartPolicy": "OnFailure"}}}},
}
DEFAULTS = {
    "JobSet": {"replicatedJobs": [_REPLICATED_JOB]},
    "TrainJob": {"suspend": False, "runtimeRef": {"kind": "ClusterTrainingRuntime"}},
    "LeaderWorkerSet": {
        "replicas": 1,
        "startupPolicy": "LeaderCreated",
        "leaderWorkerTemplate": {"size": 1, "restartPolicy": "RecreateGroupOnPodRestart"},
    },
}
"""What a real cluster fills into a stored spec, by a schema or a webhook."""


def kind_field(kind: str) -> str:
    """Volcano's kind is `Job`, like that of Kubernetes. Here it has a name of its own."""
    return kind.removeprefix("Volcano")


def kind_of(api_object: Any) -> str:
    return "VolcanoJob" if api_object["apiVersion"] == CUSTOM["VolcanoJob"] else str(api_object["kind"])


def plural(kind: str) -> str:
    return f"{kind_field(kind).lower()}s"


def _schema(defaults: Any) -> dict[str, Any]:
    """A schema that fills in `defaults`, and keeps all other fields."""
    if isinstance(defaults, dict):
        properties = {name: _schema(value) for name, value in defaults.items()}
        return {"type": "object", "x-kubernetes-preserve-unknown-fields": True, "properties": properties}
    if isinstance(defaults, list):
        return {"type": "array", "items": _schema(defaults[0])}
    return {"type": {str: "string", int: "integer", bool: "boolean"}[type(defaults)], "default": defaults}


def definition(kind: str) -> dict[str, Any]:
    group, version = CUSTOM[kind].split("/")
    short_names = ["vcjob"] if kind == "VolcanoJob" else []
    served = {
        "name": version,
        "served": True,
        "storage": True,
        "subresources": {"status": {}},
        "schema": {"openAPIV3Schema": _schema({"spec": DEFAULTS.get(kind, {})})},
    }
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": f"{plural(kind)}.{group}"},
        "spec": {
            "group": group,
            "scope": "Cluster" if kind.startswith("Cluster") else "Namespaced",
            "names": {"kind": kind_field(kind), "plural": plural(kind), "shortNames": short_names},
            "versions": [served],
        },
    }
