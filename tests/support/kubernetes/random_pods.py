"""Valid pods and workloads that differ in all that admission looks at."""

from __future__ import annotations

from random import Random
from typing import Any

from cw_snapshot.coordinator.records.kubernetes.owners import OWNERS_BY_NAME
from tests.support.kubernetes.controllers import manifests
from tests.support.kubernetes.controllers.objects import add_metadata

_OWNERS = [
    *[("batch/v1", "Job"), ("kubeflow.org/v1", "PyTorchJob")] * 4,
    *[("apps/v1", "StatefulSet")] * 2,
    ("batch.volcano.sh/v1alpha1", "Job"),
    ("kubeflow.org/v2beta1", "MPIJob"),
    ("kubeflow.org/v1", "MPIJob"),
    ("kubeflow.org/v1", "TFJob"),
]
_LABELS = [
    *[{"leaderworkerset.sigs.k8s.io/name": "a"}] * 3,
    {"cw-snapshot/protect": "False"},
    {"cw-snapshot/protect": "true"},
]
_OF_POD = [
    {"hostPID": True},
    {"hostUsers": False},
    {"runtimeClassName": "kata"},
    {"runtimeClassName": "nvidia"},
    {"os": {"name": "windows"}},
    {"nodeSelector": {"kubernetes.io/os": "windows"}},
    {"terminationGracePeriodSeconds": 0},
    {"volumes": [{"name": "data", "emptyDir": {}}]},
    {"volumes": [{"name": "cws", "emptyDir": {}}]},
    {"volumes": [{"name": "ours", "persistentVolumeClaim": {"claimName": "cws", "readOnly": True}}]},
]
UNSUPPORTED_PROBES = [
    {"grpc": {"port": 1}},
    {"exec": {"command": ["sh", "-c", "ps $(cat /run/a.pid)"]}},
    {"tcpSocket": {"port": "unknown"}},
    {"tcpSocket": {"port": 1, "host": "other"}},
    {"httpGet": {"port": 1, "scheme": "HTTPS"}},
    {"httpGet": {"port": 1, "path": "/a b"}},
    {"httpGet": {"port": 1, "httpHeaders": [{"name": "A", "value": "$(B)"}]}},
]
OF_CONTAINER = [
    {"tty": True},
    {"stdin": True},
    {"args": ["sh", "-c", "exec /x/cw-standby --job-id a -- b"]},
    *({f"{kind}Probe": {"tcpSocket": {"port": 1}}} for kind in ("liveness", "readiness", "startup")),
    {
        "ports": [{"containerPort": 81}, {"name": "web", "containerPort": 80}],
        "env": [{"name": "A", "value": "1"}],
        "startupProbe": {"tcpSocket": {"port": "web"}, "periodSeconds": 7, "initialDelaySeconds": 2},
        "livenessProbe": {"httpGet": {"port": "web", "httpHeaders": [{"name": "A", "value": "b"}]}},
    },
    {"livenessProbe": {"exec": {"command": ["test", "-e", "/up"]}, "timeoutSeconds": 5}},
    {"readinessProbe": {"httpGet": {"port": 80, "path": "/up?a=%20"}}},
    *({"readinessProbe": probe} for probe in UNSUPPORTED_PROBES),
]
_RESOURCES = [
    *({"requests": {"memory": size}} for size in ("1Gi", "1G", "1500M", "2e9", "1.5Ti")),
    *({"limits": {name: 2}} for name in ("nvidia.com/gpu", "nvidia.com/mig-1g.5gb", "amd.com/gpu", "cpu")),
    *({"limits": {name: 1}} for name in ("nvidia.com/a100", "nvidia.com/hostdev")),
    {"limits": {"nvidia.com/gpu": 0}},
    {"claims": [{"name": "gpus"}]},
]
_INDEXED = {"completionMode": "Indexed", "completions": 2, "parallelism": 2}
_OF_JOB = [
    {},
    {"backoffLimit": 0},
    {"parallelism": 2},
    {"completions": 3},
    {"podReplacementPolicy": "TerminatingOrFailed"},
    {
        "podFailurePolicy": {
            "rules": [{"action": "FailJob", "onExitCodes": {"operator": "In", "values": [3]}}]
        }
    },
    _INDEXED,
    _INDEXED | {"completions": 5000},
    _INDEXED | {"backoffLimitPerIndex": 0},
]


def random_workload(seed: int) -> dict[str, Any]:
    """Return one of any kind. Most ask for a snapshot, on the workload or on a template."""
    draw = Random(seed)  # noqa: S311
    workload = random_job(seed)
    template = workload["spec"]["template"]
    asks = draw.choice([*[{"cw-snapshot/from": "Job/old"}] * 6, {"cw-snapshot/from": " "}, {}])
    is_on_template = draw.random() < 0.3
    if is_on_template:
        add_metadata(template, "annotations", asks)
    kind = draw.choice(["job", "job", "jobset", *map(str.lower, OWNERS_BY_NAME)])
    if kind != "job":
        workload = getattr(manifests, kind)("job", "", template, 2)[-1]
    spec = workload["spec"]
    if kind == "jobset" and draw.random() < 0.5:
        spec["replicatedJobs"][0]["dependsOn"] = [{"name": "a", "status": draw.choice(["Complete", "Ready"])}]
        spec["replicatedJobs"].insert(0, {"name": "a", "template": {"spec": random_job(seed + 1)["spec"]}})
    if kind == "trainjob" and draw.random() < 0.5:
        spec |= {"annotations": {"a": "b"}, "runtimePatches": [{"manager": "example.org/a"}]}
    if not is_on_template:
        add_metadata(workload, "annotations", asks)
    return workload


def random_workload_with_roles(seed: int) -> dict[str, Any]:
    """Return one of Kubeflow's. Many allow no retries."""
    draw = Random(seed)  # noqa: S311
    kind = draw.choice([owner for owner in OWNERS_BY_NAME.values() if owner.api.startswith("kubeflow.org/")])
    template = random_job(seed)["spec"]["template"]
    template.get("metadata", {}).get("annotations", {}).pop("cw-snapshot/added-failure-policy", None)
    workload = getattr(manifests, kind.name.lower())("job", "", template, 2)[-1]
    for role in workload["spec"][kind.roles.field].values():
        del role["restartPolicy"]
        role |= draw.choice([{}, *({"restartPolicy": name} for name in ("Never", "OnFailure", "ExitCode"))])
    limits = ({"runPolicy": {"backoffLimit": limit}} for limit in (0, 0, 2))
    workload["spec"] |= draw.choice([{}, {"elasticPolicy": {}}, *limits])
    return workload


def random_job(seed: int) -> dict[str, Any]:
    draw = Random(seed)  # noqa: S311
    pod = random_pod(seed)
    spec = draw.choice(_OF_JOB)
    may_restart = not spec.keys() & {"podFailurePolicy", "backoffLimitPerIndex"} and draw.random() < 0.2
    template = {"spec": pod["spec"] | {"restartPolicy": "OnFailure" if may_restart else "Never"}}
    if draw.random() < 0.7:
        template["metadata"] = {field: pod["metadata"][field] for field in ("labels", "annotations")}
    launcher = {"apiVersion": "ray.io/v1", "kind": "RayJob", "name": "a", "uid": "1", "controller": True}
    metadata = {"name": "job", "ownerReferences": [launcher] if draw.random() < 0.1 else []}
    return {
        "apiVersion": "batch/v1",
        "kind": "Job",
        "metadata": metadata,
        "spec": spec | {"template": template},
    }


def random_pod(seed: int) -> dict[str, Any]:
    draw = Random(seed)  # noqa: S311

    def maybe(chance: float, choices: list[Any]) -> dict[str, Any]:
        return dict(draw.choice(choices)) if draw.random() < chance else {}

    names = draw.sample(["a", "b", "c", "istio-proxy", "pytorch", "log-sidecar"], draw.randint(1, 3))
    containers = [
        {"name": name, "image": "image", "resources": maybe(0.7, _RESOURCES)}
        | maybe(0.7, [{"command": ["python", "$(X) 'ü'\n"]}, {"args": ["--", "x"]}])
        | maybe(0.15, OF_CONTAINER)
        for name in names
    ]
    api, kind = draw.choice(_OWNERS)
    owner = {"apiVersion": api, "kind": kind, "name": "a", "uid": "1", "controller": draw.random() < 0.95}
    default = {"kubectl.kubernetes.io/default-container": draw.choice(names)}
    added = [{"cw-snapshot/added-failure-policy": mark} for mark in ("no-retries", "has-retries")]
    metadata = {"name": "pod", "labels": maybe(0.4, _LABELS), "annotations": maybe(0.3, [default, *added])}
    spec = {
        "containers": containers,
        "automountServiceAccountToken": False,
        "resourceClaims": [{"name": "gpus", "resourceClaimName": "gpus"}],
    }
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": metadata | maybe(0.97, [{"ownerReferences": [owner]}]),
        "spec": spec | maybe(0.35, _OF_POD),
    }
