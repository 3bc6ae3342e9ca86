"""Tells whether a run's owner would replace an evicted pod, or would fail. Pure.

An evicted pod has the condition `DisruptionTarget`, and exits with 143 once it is saved. A pod whose node
crashes and is back within minutes fails with 255, and without that condition. The rules are those of the Job
controller (kubernetes.io/docs/concepts/workloads/controllers/job) and of JobSet. `operator_retries.py` has
those of the other owners.

A failure rule is read whole. With a field that we don't know, the run is saved, but not called protected.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Set
from dataclasses import dataclass, replace
from typing import Any

from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.kubernetes.admission.wrapping import training_container
from cw_snapshot.coordinator.records.unprotected import UnprotectedReason
from cw_snapshot.coordinator.schedulers.kubernetes.pods import true_conditions

_KUEUE_LABEL = "kueue.x-k8s.io/queue-name"
EVICTED_STATUS = 143
REBOOTED_STATUS = 255
_KILLED_STATUS = 137
_DEFAULT_BACKOFF_LIMIT = 6
_INDEX_FAILURES = "batch.kubernetes.io/job-index-failure-count"
_JOB_ACTIONS = ("Ignore", "Count", "FailJob", "FailIndex")
_JOB_SET_ACTIONS = (
    "FailJobSet",
    "RestartJobSet",
    "RestartJobSetAndIgnoreMaxRestarts",
    "RestartJob",
    "RestartJobAndIgnoreMaxRestarts",
)
_PATTERNS = "onJobFailureMessagePatterns"
_PLAIN_PATTERN = re.compile(r"(?:[\w /:,.^$|*+?-]|\\[dsw.]|\[[\w-]+\]|\((?!\?)|\)(?![*+])){0,200}", re.ASCII)
"""The patterns that Python reads as Go does, and that repeat no group."""
_MOST_CHOICES = 2
"""Python backtracks, so each repetition or group in a user's pattern multiplies the time of a search."""
_MOST_PATTERNS = 20


@dataclass(frozen=True, slots=True)
class NoRetry:
    """The finding that the next eviction or reboot would end a run."""

    evidence: str
    is_used_up: bool = False
    """The owner has allowed retries, but too few are left. The pods that run now must still resume."""
    is_happening: bool = False
    """The pod is being evicted, and its Job has yet to count it: as a failure, unless it exits with 0."""
    is_only_at_reboot: bool = False
    """The run would survive an eviction."""
    is_uncertain: bool = False
    """We can't tell what one of its failure rules does."""

    @property
    def reason(self) -> UnprotectedReason:
        if self.is_only_at_reboot:
            return UnprotectedReason("no-retry-at-reboot", self.evidence)
        return UnprotectedReason("unknown-rule" if self.is_uncertain else "no-retries", self.evidence)


class UnknownRuleError(Exception):
    """Its argument says what we can't read."""

    @property
    def no_retry(self) -> NoRetry:
        return NoRetry(str(self), is_uncertain=True)


@dataclass(frozen=True, slots=True)
class _JobFailure:
    """Why a Job would fail, with the `reason` and `message` that its condition would have."""

    no_retry: NoRetry
    reason: str = "BackoffLimitExceeded"
    message: str = "Job has reached the specified backoff limit"


def require_known(part: Mapping[str, Any], fields: Set[str]) -> None:
    """:raises UnknownRuleError: this part of an owner's failure rules has another field."""
    unknown = part.keys() - fields
    if unknown:
        raise UnknownRuleError(f"the field {min(unknown)}")


def why_left_alone(no_retry: NoRetry | None, owner: Any) -> UnprotectedReason | None:
    """Return why a new run is to run as it would without us, since nothing would ever resume it.

    Kueue preempts by suspending the owner, which needs no retry. So such a run is saved all the same, though
    it is not called protected.
    """
    if no_retry is None or any((no_retry.is_used_up, no_retry.is_only_at_reboot, no_retry.is_uncertain)):
        return None
    is_queued = owner and _KUEUE_LABEL in (owner["metadata"].get("labels") or {})
    return None if is_queued else no_retry.reason


def allows_no_retry(job_spec: Any) -> bool:
    """Return whether a Job's first counted failure ends it, or ends the failed index."""
    return bool(job_spec.get("backoffLimitPerIndex", job_spec.get("backoffLimit")) == 0)


def of_job(job: Any, pod: Any, pod_count: int) -> NoRetry | None:
    """:param pod_count: how many of the Job's pods belong to the run. A preemption may evict all at once."""
    failure = _at_eviction(job, pod, pod_count) or _at_reboot(job, pod)
    return failure.no_retry if failure else None


def of_job_set(job_set: Any, job: Any, pod: Any, pod_count: int) -> NoRetry | None:
    """A JobSet may make all its Jobs again when `job`, the pod's own, has failed."""
    at_eviction = _in_job_set(job_set, pod, _at_eviction(job, pod, pod_count))
    return at_eviction or _in_job_set(job_set, pod, _at_reboot(job, pod))


def _in_job_set(job_set: Any, pod: Any, failure: _JobFailure | None) -> NoRetry | None:
    if failure is None:
        return None
    no_retry = failure.no_retry
    policy = job_set["spec"].get("failurePolicy")
    if policy is None or no_retry.is_uncertain:
        return no_retry
    try:
        action = _job_set_action(policy, pod, failure)
    except UnknownRuleError as error:
        return replace(error.no_retry, is_only_at_reboot=no_retry.is_only_at_reboot)
    if action.endswith("IgnoreMaxRestarts"):
        return None
    if action == "FailJobSet":
        return replace(no_retry, evidence="a rule of its failurePolicy fails the JobSet")
    status = job_set.get("status", {})
    of_jobs = (part.get("jobRestartsCountTowardsMax", ()) for part in status.get("replicatedJobsStatus", ()))
    restarts = status.get("restartsCountTowardsMax", 0) + sum(map(sum, of_jobs))
    no_restart = beyond("maxRestarts", policy.get("maxRestarts", 0), restarts)
    if no_restart is None:
        return None
    evidence = f"{no_retry.evidence}, and {no_restart.evidence}"
    return replace(no_retry, evidence=evidence, is_used_up=no_retry.is_used_up or no_restart.is_used_up)


def _job_set_action(policy: Any, pod: Any, failure: _JobFailure) -> str:
    require_known(policy, {"maxRestarts", "restartStrategy", "rules"})
    facts = {
        "onJobFailureReasons": failure.reason,
        "targetReplicatedJobs": pod["metadata"]["labels"]["jobset.sigs.k8s.io/replicatedjob-name"],
    }
    rules = policy.get("rules") or ()
    if sum(len(rule.get(_PATTERNS) or ()) for rule in rules) > _MOST_PATTERNS:
        raise UnknownRuleError(f"more than {_MOST_PATTERNS} patterns")
    for rule in rules:
        require_known(rule, {"name", "action", _PATTERNS, *facts})
        has_facts = all(fact in rule[name] for name, fact in facts.items() if rule.get(name))
        if has_facts and any(_is_found(pattern, failure.message) for pattern in rule.get(_PATTERNS) or [""]):
            return _known_action(rule, _JOB_SET_ACTIONS)
    return "RestartJobSet"


def _is_found(pattern: str, message: str) -> bool:
    core = pattern.removeprefix(".*")
    core = core if core.endswith(r"\.*") else core.removesuffix(".*")
    if _PLAIN_PATTERN.fullmatch(core) and sum(map(core.count, "*+?(")) <= _MOST_CHOICES:
        with dropping(re.error):
            return bool(re.search(core, message))
    raise UnknownRuleError(f"the pattern {pattern[:100]!r}")


def _known_action(rule: Any, actions: tuple[str, ...]) -> str:
    if rule["action"] not in actions:
        raise UnknownRuleError(f"the action {rule['action']}")
    return str(rule["action"])


def _at_eviction(job: Any, pod: Any, pod_count: int) -> _JobFailure | None:
    failure = _job_failure(job, pod, pod_count)
    if failure is None or failure.no_retry.is_uncertain:
        return failure
    # The retries may be enough for the eviction that is under way.
    evicted_count = max(1, job.get("status", {}).get("terminating", 0))
    is_happening = bool(_job_failure(job, pod, evicted_count)) and _awaits_exit(job, pod)
    return replace(failure, no_retry=replace(failure.no_retry, is_happening=is_happening))


def _at_reboot(job: Any, pod: Any) -> _JobFailure | None:
    """Return how a Job would fail at a quick reboot of the pod's node."""
    if pod.get("spec", {}).get("restartPolicy") == "OnFailure":
        no_retry = _at_restart_in_place(job, pod)
        failure = _JobFailure(no_retry) if no_retry else None
    else:
        failure = _job_failure(job, pod, 1, is_reboot=True)
    return failure and replace(failure, no_retry=replace(failure.no_retry, is_only_at_reboot=True))


def _job_failure(job: Any, pod: Any, pod_count: int, *, is_reboot: bool = False) -> _JobFailure | None:
    """Return how losing so many pods would fail a Job."""
    spec = job["spec"]
    try:
        action, message = _job_action(spec.get("podFailurePolicy") or {}, pod, is_reboot=is_reboot)
    except UnknownRuleError as error:
        return _JobFailure(error.no_retry)
    if action == "Ignore":
        return None
    no_retry = None if action == "Count" else NoRetry(f"its podFailurePolicy says {action}")
    if no_retry and action == "FailJob":
        return _JobFailure(no_retry, "PodFailurePolicy", message)
    if "backoffLimitPerIndex" in spec:
        failures = int((pod["metadata"].get("annotations") or {}).get(_INDEX_FAILURES, 0))
        no_retry = no_retry or beyond("backoffLimitPerIndex", spec["backoffLimitPerIndex"], failures)
        return _JobFailure(no_retry, "FailedIndexes", "Job has failed indexes") if no_retry else None
    limit = spec.get("backoffLimit", _DEFAULT_BACKOFF_LIMIT)
    no_retry = beyond("backoffLimit", limit, job.get("status", {}).get("failed", 0), pod_count)
    return _JobFailure(no_retry) if no_retry else None


def _job_action(policy: Any, pod: Any, *, is_reboot: bool) -> tuple[str, str]:
    """Return the action of the first rule that matches, and the Job controller's message about that."""
    require_known(policy, {"rules"})
    name = f"{pod['metadata'].get('namespace')}/{pod['metadata'].get('name')}"
    status = REBOOTED_STATUS if is_reboot else EVICTED_STATUS
    for index, rule in enumerate(policy.get("rules") or ()):
        require_known(rule, {"action", "onExitCodes", "onPodConditions"})
        action = _known_action(rule, _JOB_ACTIONS)
        end = f"matching {action} rule at index {index}"
        if rule.get("onExitCodes") and _matches_exit(rule, pod, status):
            container = rule["onExitCodes"].get("containerName") or _trainer_of(pod)
            return action, f"Container {container} for pod {name} failed with exit code {status} {end}"
        if _matches_disruption(rule) and not is_reboot:
            return action, f"Pod {name} has condition DisruptionTarget {end}"
    return "Count", ""


def _matches_exit(rule: Any, pod: Any, status: int) -> bool:
    codes = rule["onExitCodes"]
    require_known(codes, {"containerName", "operator", "values"})
    if codes["operator"] not in ("In", "NotIn"):
        raise UnknownRuleError(f"the operator {codes['operator']}")

    def includes(code: int) -> bool:
        return bool((code in codes["values"]) == (codes["operator"] == "In"))

    name = codes.get("containerName")
    if not name or name == _trainer_of(pod):
        return includes(status)
    # An init container has exited with 0, which no rule matches, unless it is a sidecar.
    inits = pod["spec"].get("initContainers", ())
    if any(init["name"] == name and init.get("restartPolicy") != "Always" for init in inits):
        return False
    if status == REBOOTED_STATUS:
        return includes(status)
    # At its stop signal, a sidecar may exit with 0, die, or be killed later.
    if rule["action"] != "Ignore" and (includes(status) or includes(_KILLED_STATUS)):
        raise UnknownRuleError(f"the exit code of the sidecar {name}")
    return False


def _matches_disruption(rule: Any) -> bool:
    conditions = rule.get("onPodConditions") or ()
    for condition in conditions:
        require_known(condition, {"type", "status"})
    return any(
        (condition["type"], condition.get("status", "True")) == ("DisruptionTarget", "True")
        for condition in conditions
    )


def _trainer_of(pod: Any) -> str:
    return str(pod["spec"]["containers"][training_container(pod)]["name"])


def _at_restart_in_place(job: Any, pod: Any) -> NoRetry | None:
    """A Job also fails once the restarts of its containers *reach* its `backoffLimit`."""
    status = pod.get("status", {})
    containers = [*status.get("initContainerStatuses", ()), *status.get("containerStatuses", ())]
    limit = job["spec"].get("backoffLimit", _DEFAULT_BACKOFF_LIMIT)
    if sum(container.get("restartCount", 0) for container in containers) + 1 < limit:
        return None
    return NoRetry(f"one more restart would use up its backoffLimit of {limit}", is_used_up=True)


def _awaits_exit(job: Any, pod: Any) -> bool:
    """By default, a Job counts a pod as soon as it is deleted, and that may have used up the retries."""
    is_counted = (
        "deletionTimestamp" in pod["metadata"] and job["spec"].get("podReplacementPolicy") != "Failed"
    )
    return "DisruptionTarget" in true_conditions(pod) and not is_counted


def beyond(setting: str, limit: int, used: int, needed: int = 1) -> NoRetry | None:
    """Return why an owner's limit does not allow so many more failures."""
    if not limit:
        return NoRetry(f"{setting} is 0")
    if used >= limit:
        return NoRetry(f"its {setting} of {limit} is used up", is_used_up=True)
    if used + needed > limit:
        evidence = f"its {needed} pods may be evicted together, and its {setting} allows {limit - used} more"
        return NoRetry(evidence, is_used_up=True)
    return None
