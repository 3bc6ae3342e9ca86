"""Makes and replaces the Jobs of a JobSet, following JobSet v0.10.1.

It never looks at a pod: Kubernetes' own controller decides what an eviction costs a Job.
Left out: successPolicy, startupPolicy, options of network, coordinator, placement, and changed templates.
"""

from __future__ import annotations

from typing import Any

from tests.support.kubernetes.controllers.client import WatchingClient
from tests.support.kubernetes.controllers.objects import (
    add_metadata,
    child_of,
    conditions,
    digest,
    headless_service,
    set_condition,
)

_PREFIX = "jobset.sigs.k8s.io/"


def reconcile(client: WatchingClient, jobset: Any) -> None:
    attempt = jobset["status"].setdefault("restarts", 0)
    jobs = client.children(jobset, "Job").values()
    earlier = [job for job in jobs if int(_label(job, "restart-attempt")) < attempt]
    current = [job for job in jobs if job not in earlier]
    failed = [job for job in current if "Failed" in conditions(job)]
    complete = [job for job in current if "Complete" in conditions(job)]
    active = [job for job in current if job not in failed + complete]
    has_ended = "terminalState" in jobset["status"]
    for job in active if has_ended else earlier:
        client.delete(job, "Foreground")
    if has_ended:
        return
    if failed:
        _restart_or_fail(jobset, failed)
    elif len(complete) == len(_places(jobset)):
        _end(jobset, "Completed", "AllJobsCompleted")
    else:
        blocks = jobset["spec"].get("failurePolicy", {}).get("restartStrategy") == "BlockingRecreate"
        if not (blocks and earlier):
            _create_missing(client, jobset, current)
        _pass_on_suspension(client, jobset, active)


def _label(job: Any, name: str) -> str:
    return str(job["metadata"]["labels"][_PREFIX + name])


def _places(jobset: Any) -> list[tuple[Any, int]]:
    """For each Job, its entry in replicatedJobs and its index there."""
    return [
        (entry, index) for entry in jobset["spec"]["replicatedJobs"] for index in range(entry["replicas"])
    ]


def _end(jobset: Any, state: str, reason: str) -> None:
    jobset["status"]["terminalState"] = state
    set_condition(jobset, state, reason)


def _rule_applies(rule: Any, job: Any) -> bool:
    facts = {
        "onJobFailureReasons": conditions(job)["Failed"],
        "targetReplicatedJobs": _label(job, "replicatedjob-name"),
    }
    return all(fact in rule[field] for field, fact in facts.items() if rule.get(field))


def _restart_or_fail(jobset: Any, failed: list[Any]) -> None:
    policy = jobset["spec"].get("failurePolicy")
    if policy is None:
        _end(jobset, "Failed", "FailedJobs")
        return
    actions = (
        rule["action"] for rule in policy.get("rules", []) for job in failed if _rule_applies(rule, job)
    )
    action = next(actions, "RestartJobSet")
    status = jobset["status"]
    counted = status.get("restartsCountTowardsMax", 0)
    if action == "FailJobSet":
        _end(jobset, "Failed", "FailJobSetFailurePolicyAction")
    elif action == "RestartJobSetAndIgnoreMaxRestarts":
        status["restarts"] += 1
    elif counted < policy.get("maxRestarts", 0):
        status["restarts"] += 1
        status["restartsCountTowardsMax"] = counted + 1
    else:
        _end(jobset, "Failed", "ReachedMaxRestarts")


def _has_reached(job: Any, state: str) -> bool:
    status = job["status"]
    is_ready = status.get("ready", 0) + status.get("succeeded", 0) >= job["spec"]["parallelism"]
    return "Complete" in conditions(job) or (state == "Ready" and is_ready)


def _is_met(dependency: Any, jobset: Any, current: list[Any]) -> bool:
    needed = sum(entry["name"] == dependency["name"] for entry, _ in _places(jobset))
    jobs = [job for job in current if _label(job, "replicatedjob-name") == dependency["name"]]
    return sum(_has_reached(job, dependency["status"]) for job in jobs) == needed


def _create_missing(client: WatchingClient, jobset: Any, current: list[Any]) -> None:
    own_name = jobset["metadata"]["name"]
    if not client.children(jobset, "Service"):
        client.create(headless_service(jobset, own_name, {f"{_PREFIX}jobset-name": own_name}))
    taken = client.children(jobset, "Job")
    for entry, index in _places(jobset):
        name = f"{own_name}-{entry['name']}-{index}"
        may_start = all(_is_met(dependency, jobset, current) for dependency in entry.get("dependsOn", []))
        if may_start and name not in taken:
            client.create(_job(jobset, name, entry, index))


def _job(jobset: Any, name: str, entry: Any, index: int) -> Any:
    metadata = jobset["metadata"]
    places = _places(jobset)
    group = [place for place in places if place[0]["groupName"] == entry["groupName"]]
    marks = {
        "jobset-name": metadata["name"],
        "jobset-uid": metadata["uid"],
        "restart-attempt": jobset["status"]["restarts"],
        "replicatedjob-name": entry["name"],
        "replicatedjob-replicas": entry["replicas"],
        "job-index": index,
        "job-key": digest(f"{metadata['namespace']}/{name}"),
        "global-replicas": len(places),
        "job-global-index": places.index((entry, index)),
        "group-name": entry["groupName"],
        "group-replicas": len(group),
        "job-group-index": group.index((entry, index)),
    }
    job = child_of(jobset, "Job", name, entry["template"])
    for field in ("labels", "annotations"):
        add_metadata(job, field, marks, _PREFIX)
        add_metadata(job["spec"]["template"], field, marks, _PREFIX)
    job["spec"]["template"]["spec"]["subdomain"] = metadata["name"]
    job["spec"]["suspend"] = jobset["spec"].get("suspend", False)
    return job


def _pass_on_suspension(client: WatchingClient, jobset: Any, active: list[Any]) -> None:
    suspended = jobset["spec"].get("suspend", False)
    for job in active:
        if job["spec"]["suspend"] != suspended:
            if not suspended:
                client.patch(job, {"status": {"startTime": None}}, "/status")
            client.patch(job, {"spec": {"suspend": suspended}})
    set_condition(jobset, "Suspended", "SuspendedJobs" if suspended else "ResumeJobs", suspended)
