"""Tells whether an owner with roles would replace an evicted pod, or would fail. Pure.

`retries.py` has the terms. The rules are those of Kubeflow's training operator 1.9.3, its MPI operator 0.8,
and Volcano's job controller. Each of them makes a pod again once the old one is gone, unless it has ended the
workload by then.
"""

from __future__ import annotations

from typing import Any

from cw_snapshot.coordinator.kubernetes.admission.retries import (
    EVICTED_STATUS,
    REBOOTED_STATUS,
    NoRetry,
    UnknownRuleError,
    require_known,
)
from cw_snapshot.coordinator.kubernetes.admission.wrapping import ADDED_POLICY, annotations_of
from cw_snapshot.coordinator.records.kubernetes.owners import MPI_JOB, OperatorRestarts, OwnerKind, roles_of

_DEFAULT_MAX_RETRY = 3
_RESTARTS = ("RestartJob", "RestartTask", "RestartPartition", "RestartPod")
_ENDS = ("AbortJob", "TerminateJob", "CompleteJob")
_NOTHING = "SyncJob"


def of_owner(kind: OwnerKind, owner: Any, own_role: str) -> NoRetry | None:
    """All pods of a run get the same answer about an eviction, since any of them may be the first to ask."""
    assert kind.roles is not None
    spec = owner["spec"]
    roles = roles_of(owner, kind.roles)
    if kind.restarts:
        return _of_training_operator(kind, kind.restarts, spec, roles)
    if kind is MPI_JOB:
        return _of_mpi_job(spec, roles, own_role)
    try:
        at_eviction = (_at_volcanos_eviction(owner, task) for task in roles.values())
        return next(filter(None, at_eviction), None) or _at_volcanos_reboot(spec, roles[own_role])
    except UnknownRuleError as error:
        return error.no_retry


def has_no_retries(spec: Any) -> bool:
    """Return whether one of Kubeflow's workloads has a `backoffLimit` of 0."""
    return bool((spec.get("runPolicy") or {}).get("backoffLimit") == 0)


def _of_training_operator(
    kind: OwnerKind, restarts: OperatorRestarts, spec: Any, roles: dict[str, Any]
) -> NoRetry | None:
    """Its `backoffLimit` counts only restarted containers, unless it is 0."""
    for name, role in roles.items():
        if name == "worker" and spec.get("enableDynamicWorker"):  # a TFJob then ignores their failures
            continue
        if not restarts.at_eviction:
            return NoRetry(
                f"a {kind.name} fails at any eviction, except of a worker with enableDynamicWorker"
            )
        policy = role.get("restartPolicy", restarts.default)
        if policy not in restarts.at_eviction:
            return NoRetry(f"restartPolicy is {policy}")
    return NoRetry("backoffLimit is 0") if has_no_retries(spec) else None


def _of_mpi_job(spec: Any, roles: dict[str, Any], own_role: str) -> NoRetry | None:
    """Its `backoffLimit` is that of the launcher's Job. The launcher fails with each worker that it loses."""
    if has_no_retries(spec) and ADDED_POLICY not in annotations_of(roles["launcher"]["template"]):
        return NoRetry("backoffLimit is 0")
    if own_role == "worker" and roles["worker"].get("restartPolicy", "Never") == "Never":
        return NoRetry("a failed worker with restartPolicy Never is not replaced", is_only_at_reboot=True)
    return None


def _at_volcanos_eviction(job: Any, task: Any) -> NoRetry | None:
    """An evicted pod fails, and is then gone. Each is an event, unless the first has restarted the job."""
    spec = job["spec"]
    actions = [_volcanos_action(spec, task, "PodFailed", EVICTED_STATUS)]
    if actions != ["RestartJob"]:
        actions.append(_volcanos_action(spec, task, "PodEvicted"))
    for action in actions:
        if action in _ENDS:
            return NoRetry(f"its policies say {action}")
    needed = sum(
        1 if action == "RestartJob" else task.get("replicas", 0) for action in actions if action in _RESTARTS
    )
    limit = spec.get("maxRetry") or _DEFAULT_MAX_RETRY
    used = job.get("status", {}).get("retryCount", 0)
    # The job fails once its restarts *reach* that limit.
    if needed and used + needed >= limit:
        evidence = f"an eviction may cost {needed} of its maxRetry of {limit}, and {used} are used"
        return NoRetry(evidence, is_used_up=limit > 1)
    return None


def _at_volcanos_reboot(spec: Any, task: Any) -> NoRetry | None:
    if task["template"]["spec"].get("restartPolicy") != "Never":
        return None
    if _volcanos_action(spec, task, "PodFailed", REBOOTED_STATUS) in _RESTARTS:
        return None
    return NoRetry("no policy replaces a failed pod with restartPolicy Never", is_only_at_reboot=True)


def _volcanos_action(spec: Any, task: Any, event: str, exit_code: int = 0) -> str:
    """Return the action of the first policy that matches. The task's own come first."""
    for policy in [*task.get("policies", ()), *spec.get("policies", ())]:
        require_known(policy, {"action", "event", "events", "exitCode", "timeout"})
        events = {policy.get("event"), *policy.get("events", ())}
        if not (events & {event, "*"} or policy.get("exitCode") == exit_code):
            continue
        action = str(policy["action"])
        if action not in (*_RESTARTS, *_ENDS, _NOTHING):
            raise UnknownRuleError(f"the action {action}")
        # It is cancelled if the next pod runs by then.
        if action in _ENDS and policy.get("timeout"):
            raise UnknownRuleError(f"{action} after a timeout")
        return action
    return _NOTHING
