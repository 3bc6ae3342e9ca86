"""Makes and replaces the pods of a Volcano Job, following Volcano's job controller at commit 005a03da1.

A pod is made again only once it is gone. A policy answers the events PodFailed, PodEvicted and TaskCompleted.
Left out: Volcano's scheduler and queues, all plugins but the names of `svc` and the index of `env`, policies'
timeouts, dependsOn, minSuccess, commands, and restarts of less than the whole job.
"""

from __future__ import annotations

from typing import Any

from tests.support.kubernetes.controllers.client import WatchingClient
from tests.support.kubernetes.controllers.objects import (
    add_metadata,
    child_of,
    env_entries,
    headless_service,
    is_terminating,
)

_PREFIX = "volcano.sh/"
_ENDS = {"CompleteJob": "Completed", "TerminateJob": "Terminated", "AbortJob": "Aborted"}
_SEEN: dict[str, dict[str, Any]] = {}
"""By a job's uid: the pods of its present version as they were at its last reconciliation, by their uids."""


def reconcile(client: WatchingClient, job: Any) -> None:
    status = job["status"]
    pods = list(client.children(job, "Pod").values())
    if _phase(job) in (*_ENDS.values(), "Failed"):
        for pod in pods:
            if pod["status"]["phase"] not in ("Succeeded", "Failed"):
                client.delete(pod)
        return
    version = str(status.get("version", 0))
    current = [pod for pod in pods if pod["metadata"]["annotations"][f"{_PREFIX}job-version"] == version]
    action = _action(job, current)
    if action in _ENDS:
        _enter(job, _ENDS[action])
    elif action == "RestartJob":
        status |= {"version": int(version) + 1, "retryCount": status.get("retryCount", 0) + 1}
        _enter(job, "Failed" if status["retryCount"] >= job["spec"].get("maxRetry", 3) else "Restarting")
        del _SEEN[job["metadata"]["uid"]]
    else:
        for pod in pods:
            if pod not in current:
                client.delete(pod)
        _create_missing(client, job)
        _judge(job, [pod["status"]["phase"] for pod in current if not is_terminating(pod)])


def _phase(job: Any) -> str:
    return str(job["status"].get("state", {}).get("phase", ""))


def _enter(job: Any, phase: str) -> None:
    if phase != _phase(job):
        job["status"]["state"] = {"phase": phase}
        job["status"].setdefault("conditions", []).append({"status": phase})


def _task_of(job: Any, pod: Any) -> Any:
    name = pod["metadata"]["labels"][f"{_PREFIX}task-spec"]
    return next(task for task in job["spec"]["tasks"] if task["name"] == name)


def _action(job: Any, pods: list[Any]) -> str:
    """Return what the policies say to the events since the last reconciliation."""
    before = _SEEN.get(job["metadata"]["uid"], {})
    now = _SEEN[job["metadata"]["uid"]] = {pod["metadata"]["uid"]: pod for pod in pods}
    events = [(pod, "PodEvicted", 0) for uid, pod in before.items() if uid not in now]
    for uid, pod in now.items():
        phase = pod["status"]["phase"]
        if uid in before and before[uid]["status"]["phase"] == phase:
            continue
        task = _task_of(job, pod)
        phases = [other["status"]["phase"] for other in pods if _task_of(job, other) is task]
        if phase == "Succeeded" and phases.count(phase) >= task["replicas"]:
            events.append((pod, "TaskCompleted", 0))
        if phase == "Failed":
            first, *_ = pod["status"].get("containerStatuses") or [{"state": {}}]
            events.append((pod, "PodFailed", first["state"].get("terminated", {}).get("exitCode", 0)))
    for pod, event, exit_code in events:
        for policy in [*_task_of(job, pod).get("policies", ()), *job["spec"].get("policies", ())]:
            named = {policy.get("event"), *policy.get("events", ())}
            if named & {event, "*"} or policy.get("exitCode") == exit_code:
                return str(policy["action"])
    return ""


def _judge(job: Any, phases: list[str]) -> None:
    size = sum(task["replicas"] for task in job["spec"]["tasks"])
    least = job["spec"].get("minAvailable", size)
    if phases.count("Succeeded") + phases.count("Failed") == size:
        _enter(job, "Completed" if phases.count("Succeeded") >= least else "Failed")
    else:
        _enter(job, "Running" if len(phases) - phases.count("Pending") >= least else "Pending")


def _create_missing(client: WatchingClient, job: Any) -> None:
    name = job["metadata"]["name"]
    if not client.children(job, "Service"):
        service = headless_service(job, name, {f"{_PREFIX}job-name": name})
        service["spec"]["publishNotReadyAddresses"] = False
        client.create(service)
    for task in job["spec"]["tasks"]:
        for index in range(task["replicas"]):
            pod = child_of(job, "Pod", f"{name}-{task['name']}-{index}", task["template"])
            if pod["metadata"]["name"] in client.children(job, "Pod"):
                continue
            place = {"job-name": name, "task-spec": task["name"], "task-index": index}
            add_metadata(pod, "labels", place, _PREFIX)
            add_metadata(
                pod, "annotations", place | {"job-version": job["status"].get("version", 0)}, _PREFIX
            )
            pod["spec"] |= {"hostname": pod["metadata"]["name"], "subdomain": name}
            for container in pod["spec"]["containers"]:
                container.setdefault("env", []).extend(env_entries({"VC_TASK_INDEX": index}))
            client.create(pod)
