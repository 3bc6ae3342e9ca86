"""Makes and replaces the pods of a PyTorchJob and its kin, following Kubeflow's training-operator v1.9.3.

The real controller may miss the last phase of a deleted pod. This sees it, which is the worse case.
Left out: the workers' init container, which waits for DNS; other ports, deadlines, scaling down, gang
scheduling, all of elasticPolicy but its sizes, a TFJob's successPolicy, and the variables of the other kinds.
"""

from __future__ import annotations

import time
from typing import Any

from tests.support.kubernetes.controllers.client import WatchingClient
from tests.support.kubernetes.controllers.kinds import REPLICA_SPECS
from tests.support.kubernetes.controllers.objects import (
    add_metadata,
    child_of,
    conditions,
    container_restarts,
    env_entries,
    headless_service,
    is_terminating,
    set_condition,
)

_PREFIX = "training.kubeflow.org/"
_PORT = 23456
CONTAINERS = {
    "PyTorchJob": "pytorch",
    "PaddleJob": "paddle",
    "JAXJob": "jax",
    "XGBoostJob": "xgboost",
    "TFJob": "tensorflow",
}
"""The name of the container whose exit code counts."""
_CLEANED_PHASES = {
    "None": (),
    "Running": ("Pending", "Running"),
    "All": ("Pending", "Running", "Succeeded", "Failed"),
}


def reconcile(client: WatchingClient, job: Any) -> None:
    policy = job["spec"].get("runPolicy", {})
    pods = list(client.children(job, "Pod").values())
    if conditions(job).keys() & {"Succeeded", "Failed"}:
        phases = _CLEANED_PHASES[policy.get("cleanPodPolicy", "None")]
        unwanted = [pod for pod in pods if pod["status"]["phase"] in phases]
    elif policy.get("suspend"):
        unwanted = pods
        _enter(job, "Suspended")
        for counts in job["status"].get("replicaStatuses", {}).values():
            counts["active"] = 0
    elif "backoffLimit" in policy and _is_over_limit(job, pods, policy["backoffLimit"]):
        unwanted = pods
        _enter(job, "Failed")
    else:
        if "Suspended" in conditions(job) or "startTime" not in job["status"]:
            job["status"]["startTime"] = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        set_condition(job, "Suspended", f"{job['kind']}Resumed", holds=False)
        _create_missing(client, job)
        unwanted = [pod for pod in pods if _is_replaced(job, pod)]
        _judge(job, pods)
    for pod in unwanted:
        client.delete(pod)


def _roles(job: Any) -> dict[str, Any]:
    return dict(job["spec"][REPLICA_SPECS[job["kind"]]])


def _sizes(job: Any) -> dict[str, int]:
    return {role: spec.get("replicas", 1) for role, spec in _roles(job).items()}


def _leading_role(job: Any) -> str:
    return next((role for role in ("Chief", "Master") if role in _roles(job)), "Worker")


def _role(job: Any, pod: Any) -> str:
    label = pod["metadata"]["labels"][f"{_PREFIX}replica-type"]
    return next(role for role in _roles(job) if role.lower() == label)


def _restart_policy(job: Any, role: str) -> str:
    default = "OnFailure" if job["kind"] in ("PyTorchJob", "PaddleJob") else "Never"
    return str(_roles(job)[role].get("restartPolicy", default))


def _enter(job: Any, state: str) -> None:
    for other in {"Running", "Restarting"} - {state}:
        set_condition(job, other, job["kind"] + state, holds=False)
    set_condition(job, state, job["kind"] + state)


def _is_over_limit(job: Any, pods: list[Any], limit: int) -> bool:
    """Whether backoffLimit ends the job. It counts restarts in the pods that run, and no replaced pod."""
    running = [pod for pod in pods if pod["status"]["phase"] == "Running"]
    counted_pods = (pod for pod in running if _restart_policy(job, _role(job, pod)) != "Never")
    restarts = sum(map(container_restarts, counted_pods))
    if limit > 0:
        return restarts >= limit
    counted = sum(counts["failed"] for counts in job["status"].get("replicaStatuses", {}).values())
    return restarts > 0 or sum(pod["status"]["phase"] == "Failed" for pod in pods) > counted


def _counts_as(pod: Any) -> str:
    """A pod's field in replicaStatuses. A running pod is a failure from the moment of its eviction."""
    if pod["status"]["phase"] == "Running":
        return "failed" if is_terminating(pod) else "active"
    return str(pod["status"]["phase"]).lower()


def _is_replaced(job: Any, pod: Any) -> bool:
    policy = _restart_policy(job, _role(job, pod))
    if pod["status"]["phase"] != "Failed" or policy == "Never":
        return False
    states = {status["name"]: status["state"] for status in pod["status"].get("containerStatuses", [])}
    ending = states.get(CONTAINERS[job["kind"]], {}).get("terminated")
    return policy != "ExitCode" or ending is None or ending["exitCode"] >= 128


def _is_fatal(job: Any, pod: Any) -> bool:
    if _counts_as(pod) != "failed":
        return False
    role = _role(job, pod)
    policy = _restart_policy(job, role)
    if policy == "ExitCode" and pod["status"]["phase"] == "Failed" and not _is_replaced(job, pod):
        return True
    if job["kind"] == "TFJob":
        is_ignored = role == "Worker" and job["spec"].get("enableDynamicWorker")
        return not (is_ignored or _is_replaced(job, pod) or "Restarting" in conditions(job))
    return policy != "ExitCode" if job["kind"] == "XGBoostJob" else policy == "Never"


def _judge(job: Any, pods: list[Any]) -> None:
    set_condition(job, "Created", f"{job['kind']}Created")
    counts = job["status"].setdefault("replicaStatuses", {})
    for role in _sizes(job):
        states = [_counts_as(pod) for pod in pods if _role(job, pod) == role]
        counts[role] = {state: states.count(state) for state in ("active", "succeeded", "failed")}
    leading = _leading_role(job)
    needed = 1 if "elasticPolicy" in job["spec"] else _sizes(job)[leading]
    if any(_is_fatal(job, pod) for pod in pods):
        _enter(job, "Failed")
    elif counts[leading]["succeeded"] >= needed:
        _enter(job, "Succeeded")
    elif any(count["failed"] for count in counts.values()):
        _enter(job, "Restarting")
    elif counts[leading]["active"]:
        _enter(job, "Running")


def _create_missing(client: WatchingClient, job: Any) -> None:
    taken = client.children(job, "Pod")
    for role, size in _sizes(job).items():
        for index in range(size):
            name = f"{job['metadata']['name']}-{role.lower()}-{index}"
            if name not in client.children(job, "Service"):
                labels = _pod(job, name, role, index)["metadata"]["labels"]
                client.create(headless_service(job, name, labels))
            if name not in taken:
                client.create(_pod(job, name, role, index))


def _pod(job: Any, name: str, role: str, index: int) -> Any:
    pod = child_of(job, "Pod", name, _roles(job)[role]["template"])
    labels = {
        "operator-name": f"{job['kind'].lower()}-controller",
        "job-name": job["metadata"]["name"],
        "replica-type": role.lower(),
        "replica-index": index,
    }
    if role == _leading_role(job) and index == 0:
        labels["job-role"] = "master"
    add_metadata(pod, "labels", labels, _PREFIX)
    policy = _restart_policy(job, role)
    pod["spec"]["restartPolicy"] = "Never" if policy == "ExitCode" else policy
    for container in pod["spec"]["containers"] if job["kind"] == "PyTorchJob" else ():
        container.setdefault("env", []).extend(env_entries(_variables(job, role, index)))
        if container["name"] == "pytorch":
            container.setdefault("ports", [{"name": "pytorchjob-port", "containerPort": _PORT}])
    return pod


def _variables(job: Any, role: str, index: int) -> dict[str, Any]:
    name = job["metadata"]["name"]
    sizes = _sizes(job)
    pods = sum(sizes.values())
    processes = str(job["spec"].get("nprocPerNode", "auto"))
    variables = {"PYTHONUNBUFFERED": 1, "PET_NPROC_PER_NODE": processes, "PET_NNODES": pods}
    if "Master" in sizes:
        rank = index if role == "Master" else index + 1
        variables |= {"RANK": rank, "PET_NODE_RANK": rank}
        variables["WORLD_SIZE"] = pods * int(processes) if processes.isdigit() else pods
        for prefix in ("", "PET_"):
            variables |= {f"{prefix}MASTER_ADDR": f"{name}-master-0", f"{prefix}MASTER_PORT": _PORT}
    elastic = job["spec"].get("elasticPolicy")
    if elastic is not None:
        fewest = elastic.get("minReplicas") or elastic.get("maxReplicas") or sizes["Worker"]
        variables["PET_NNODES"] = f"{fewest}:{elastic.get('maxReplicas', fewest)}"
        variables |= {"PET_RDZV_ENDPOINT": f"{name}-worker-0:{_PORT}", "PET_RDZV_BACKEND": "c10d"}
    return variables
