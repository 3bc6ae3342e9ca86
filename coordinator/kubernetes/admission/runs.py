"""Finds the run that a pod belongs to, and its rank there. Pure, given a way to read the pod's owners.

A run is the set of pods that train together, across restarts. It is named after the owner that lives just as
long. A JobSet makes new Jobs at each restart, so the JobSet is the run, and not its Jobs. A CronJob or a
workflow makes a new Job for each run, so there the Job is the run.

A user writes labels and owners at will. So every owner is read from the pod's own namespace.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Any

from cw_snapshot.coordinator.host.dropped_errors import dropping, log_dropped
from cw_snapshot.coordinator.kubernetes.admission import operator_retries, retries
from cw_snapshot.coordinator.kubernetes.admission.wrapping import (
    LWS,
    controller_of,
    gpus_in,
    labels_of,
    owner_kind_of_pod,
)
from cw_snapshot.coordinator.records.kubernetes.owners import (
    JOB,
    JOB_SET,
    LEADER_WORKER_SET,
    MPI_JOB,
    STATEFUL_SET,
    TRAIN_JOB,
    VOLCANO_JOB,
    OwnerKind,
    owner_kind_of,
    roles_of,
)
from cw_snapshot.coordinator.records.kubernetes.run_record import MOST_PODS, PodRun
from cw_snapshot.coordinator.records.unprotected import UnprotectedReason
from cw_snapshot.coordinator.schedulers.kubernetes.pods import true_conditions

ReadOwner = Callable[[str], Any]
"""Returns the object at an API path, or None."""
_NAME = re.compile(r"[a-z0-9][a-z0-9.-]{0,252}")
_SHOWN_OF_NAME = 24
_INDEX = "batch.kubernetes.io/job-completion-index"
_JOBSET = "jobset.sigs.k8s.io/"
_POD_INDEX = "apps.kubernetes.io/pod-index"
_PROGRAM_FIELDS = ("command", "args", "env")
_LAUNCHER_KIND = "RayJob"
"""Its Job only starts the work, in pods that we can't resume."""
_SUCCESS_CONDITIONS = {"Complete", "Completed", "Succeeded", "SuccessCriteriaMet"}
_FAILURE_CONDITIONS = {"Failed", "FailureTarget"}
_CONDITIONS_OF_PHASES = {
    "Completing": "Completed",
    "Completed": "Completed",
    "Terminating": "Failed",
    "Terminated": "Failed",
    "Failed": "Failed",
}
"""A Volcano Job has a phase instead. One that is `Aborted` is suspended."""


@dataclass(frozen=True, slots=True)
class RunMember:
    run: PodRun
    rank: int = 0
    reason: UnprotectedReason | None = None
    """Why no job of this shape can be protected."""
    no_retry: retries.NoRetry | None = None


def member_of(pod: Any, read: ReadOwner) -> RunMember:
    """Return a pod's run and rank. A pod without a known owner gets a run that serves only to list it."""
    reference = controller_of(pod)
    owners = _OwnerReader(pod["metadata"]["namespace"], read)
    kind = owner_kind_of_pod(pod)
    if kind is None:
        return _unprotected_member(pod, reference, "other-owner" if reference else "no-owner")
    try:
        if kind is JOB:
            member = _of_job(pod, owners)
        elif kind is LEADER_WORKER_SET:
            member = _of_leader_worker_set(pod, owners)
        elif kind is STATEFUL_SET:
            member = _of_stateful_set(pod, owners)
        else:
            member = _of_roles(pod, kind, *owners.get(kind, reference))
    except _OwnerGoneError:
        return _unprotected_member(pod, reference, "no-owner")
    except (LookupError, TypeError, ValueError, ArithmeticError) as error:  # a label is missing, or no number
        log_dropped(error)
        return _unprotected_member(pod, reference, "no-ranks")
    if member.run.size > MOST_PODS:
        return replace(member, reason=UnprotectedReason("too-many"))
    if not 0 <= member.rank < member.run.size:
        return replace(member, reason=member.reason or UnprotectedReason("no-ranks"))
    return member


def is_over(run: PodRun, read: ReadOwner) -> bool:
    """Return whether a run's owner has finished, has failed or is deleted. A suspended one is not over."""
    owner = read(run.owner_path)
    if owner is None or owner["metadata"]["uid"] != run.owner_uid:
        return True
    is_deleted = bool(owner["metadata"].get("deletionTimestamp"))
    return is_deleted or bool(_conditions(owner).keys() & (_SUCCESS_CONDITIONS | _FAILURE_CONDITIONS))


def failure_reasons(owner: Any) -> list[str]:
    """Return the `reason` of each condition by which an owner has failed."""
    return [reason for name, reason in _conditions(owner).items() if name in _FAILURE_CONDITIONS]


def _conditions(owner: Any) -> dict[str, str]:
    """Return the reasons of an owner's true conditions, by their types."""
    status = owner.get("status", {})
    phase = status.get("state", {}).get("phase")
    if phase in _CONDITIONS_OF_PHASES:
        return {_CONDITIONS_OF_PHASES[phase]: ""}
    conditions = (condition for condition in status.get("conditions", ()) if condition["status"] == "True")
    return {condition["type"]: condition.get("reason", "") for condition in conditions}


def has_succeeded(run: PodRun, read: ReadOwner) -> bool:
    owner = read(run.owner_path)
    if owner is None or owner["metadata"]["uid"] != run.owner_uid:
        return False
    # As in `1,3-5`.
    ranges = re.findall(r"([0-9]+)(?:-([0-9]+))?", owner.get("status", {}).get("completedIndexes") or "")
    if run.part.isdigit() and any(
        int(first) <= int(run.part) <= int(last or first) for first, last in ranges
    ):
        return True
    return bool(_conditions(owner).keys() & _SUCCESS_CONDITIONS)


def train_job_of(owner: Any, read: ReadOwner) -> Any:
    """Return the TrainJob that has made a run's JobSet, and that its user annotates; None without one."""
    reference = controller_of(owner)
    if reference.get("kind") != "TrainJob":
        return None
    with dropping(_OwnerGoneError):
        owners = _OwnerReader(owner["metadata"]["namespace"], read)
        return owners.get(TRAIN_JOB, reference)[0]
    return None


def renamed(part: Any, name: str, old_name: str) -> Any:
    """Return a part of an object with `old_name` wherever `name` is a word, as in `NAME-0.NAME`."""
    if isinstance(part, str):
        return re.sub(rf"(?<![a-z0-9]){re.escape(name)}(?![a-z0-9])", lambda _: old_name, part)
    if isinstance(part, list):
        return [renamed(inner, name, old_name) for inner in part]
    if isinstance(part, dict):
        return {key: renamed(inner, name, old_name) for key, inner in part.items()}
    return part


def run_under_name(pod: Any, read: ReadOwner, name: str, old_name: str) -> PodRun:
    """Return a pod's run with the digests that it would have if its workload had another name."""

    def with_old_name(part: Any) -> Any:
        if isinstance(part, list):
            return list(map(with_old_name, part))
        if not isinstance(part, dict):
            return part
        return {
            key: renamed(inner, name, old_name) if key in _PROGRAM_FIELDS else with_old_name(inner)
            for key, inner in part.items()
        }

    return member_of(pod, lambda path: with_old_name(read(path))).run


def has_known_ranks(job: Any) -> bool:
    """Return whether a Job's pods do its work themselves, and each of them has a fixed rank."""
    if controller_of(job).get("kind") == _LAUNCHER_KIND:
        return False
    count = pod_count(job["spec"])
    return count <= 1 or (job["spec"].get("completionMode") == "Indexed" and count <= MOST_PODS)


def prerequisites_of(owner: Any) -> set[str]:
    """Return the names of a JobSet's replicated jobs for whose completion another one waits."""
    needs = [need for part in owner["spec"].get("replicatedJobs", ()) for need in part.get("dependsOn", ())]
    return {need["name"] for need in needs if need["status"] == "Complete"}


class _OwnerGoneError(Exception):
    pass


@dataclass(frozen=True, slots=True)
class _OwnerReader:
    namespace: str
    read: ReadOwner

    def get(self, kind: OwnerKind, reference: Mapping[str, Any]) -> tuple[Any, PodRun]:
        """Return an owner, and a run that names it."""
        name = reference["name"]
        path = kind.path(self.namespace, name)
        # Kubernetes does not check a reference's name, and `../` in it would lead out of the namespace.
        owner = self.read(path) if _NAME.fullmatch(name) else None
        if owner is None or reference.get("uid") not in (None, owner["metadata"]["uid"]):
            raise _OwnerGoneError
        uid = owner["metadata"]["uid"]
        run_name = f"{name[:_SHOWN_OF_NAME]}-{_digest(uid)}"
        return owner, PodRun(self.namespace, run_name, f"{kind.name}/{name}", path, uid)


def _of_job(pod: Any, owners: _OwnerReader) -> RunMember:
    job, run = owners.get(JOB, controller_of(pod))
    controller = controller_of(job)
    if controller.get("kind") == _LAUNCHER_KIND:
        return _unprotected_member(pod, controller, "other-owner")
    if owner_kind_of(controller) is JOB_SET:
        return _of_job_set(pod, job, owners)
    if owner_kind_of(controller) is MPI_JOB:
        launcher = _of_roles(pod, MPI_JOB, *owners.get(MPI_JOB, controller))
        return replace(launcher, no_retry=launcher.no_retry or retries.of_job(job, pod, 1))
    spec = job["spec"]
    selector = f"batch.kubernetes.io/job-name={job['metadata']['name']}"
    run = _with_pods(run, pod_count(spec), selector, [spec["template"]])
    if _has_independent_pods(spec):
        index = _index_of(pod)
        run = replace(_separate_run(run, str(index)), size=1, selector=f"{selector},{_INDEX}={index}")
        return RunMember(run, no_retry=retries.of_job(job, pod, run.size))
    return RunMember(run, _index_of(pod), _why_no_ranks([spec]), retries.of_job(job, pod, run.size))


def _of_job_set(pod: Any, job: Any, owners: _OwnerReader) -> RunMember:
    reference = controller_of(job)
    job_set, run = owners.get(JOB_SET, reference)
    controller = controller_of(job_set)
    if controller.get("kind") == "TrainJob":
        run = replace(run, title=f"TrainJob/{controller['name']}")

    # A *part* is one of the JobSet's replicated jobs: several Jobs from one template.
    parts = {part["name"]: part for part in job_set["spec"]["replicatedJobs"]}
    own_part = labels_of(pod)[f"{_JOBSET}replicatedjob-name"]
    # A part whose completion the others wait for, such as a TrainJob's download, is a run of its own.
    prerequisites = prerequisites_of(job_set)
    is_prerequisite = own_part in prerequisites
    run_parts = [own_part] if is_prerequisite else [name for name in parts if name not in prerequisites]
    specs = {name: parts[name]["template"]["spec"] for name in run_parts}
    sizes = [parts[name].get("replicas", 1) * pod_count(specs[name]) for name in run_parts]
    selector = (
        f"{_JOBSET}jobset-name={reference['name']},{_JOBSET}replicatedjob-name in ({','.join(run_parts)})"
    )
    run = _with_pods(run, sum(sizes), selector, [spec["template"] for spec in specs.values()])

    # Ranks count through the parts, then through a part's Jobs, then through a Job's pods.
    earlier_jobs = int(labels_of(pod)[f"{_JOBSET}job-index"])
    pods_of_earlier_parts = sum(sizes[: run_parts.index(own_part)])
    rank = pods_of_earlier_parts + earlier_jobs * pod_count(specs[own_part]) + _index_of(pod)
    # JobSet's webhook makes its Jobs indexed by default.
    reason = _why_no_ranks({"completionMode": "Indexed"} | spec for spec in specs.values())
    if is_prerequisite:
        run = _separate_run(run, own_part)
    return RunMember(run, rank, reason, retries.of_job_set(job_set, job, pod, pod_count(specs[own_part])))


def _of_roles(pod: Any, kind: OwnerKind, owner: Any, run: PodRun) -> RunMember:
    """Ranks count through the owner's roles, and then through a role's pods."""
    assert kind.roles is not None
    roles = roles_of(owner, kind.roles)
    sizes = [role.get("replicas", 0 if kind is VOLCANO_JOB else 1) for role in roles.values()]
    selector = f"{kind.roles.name_label}={run.owner_name}"
    run = _with_pods(run, sum(sizes), selector, [role["template"] for role in roles.values()])
    run = replace(run, is_elastic=_is_elastic(owner["spec"], run.size))

    labels = labels_of(pod)
    role = labels[kind.roles.role_label].lower()
    if kind is not MPI_JOB:
        index = int(labels[kind.roles.index_label])
    elif role == "worker":  # its label counts from 1 if the launcher is a worker too
        index = int(pod["metadata"]["name"].rpartition("-")[2])
    else:
        index = 0
    position = list(roles).index(role)
    # A pod that a scale-down has left over would get the rank of the next role's first.
    reason = None if index < sizes[position] else UnprotectedReason("no-ranks")
    return RunMember(run, sum(sizes[:position]) + index, reason, operator_retries.of_owner(kind, owner, role))


def _is_elastic(spec: Any, size: int) -> bool:
    policy = spec.get("elasticPolicy") or {}
    bounds = {policy.get("minReplicas"), policy.get("maxReplicas")} - {None}
    return any((len(bounds) > 1, spec.get("enableDynamicWorker"), spec.get("minAvailable", size) < size))


def _of_stateful_set(pod: Any, owners: _OwnerReader) -> RunMember:
    """Its pods may be of several revisions. So `template` is the pod's, and not the owner's."""
    owner, run = owners.get(STATEFUL_SET, controller_of(pod))
    spec = owner["spec"]
    selected = spec["selector"].get("matchLabels") or labels_of(spec["template"])
    selector = ",".join([*(f"{key}={value}" for key, value in sorted(selected.items())), _POD_INDEX])
    run = _with_pods(run, spec.get("replicas", 1), selector, [spec["template"]])
    labels = labels_of(pod)
    revision = labels["controller-revision-hash"]
    newest_revision = owner.get("status", {}).get("updateRevision", revision)
    is_behind = revision != newest_revision and not _is_made_from(pod, spec["template"])
    run = replace(run, template=_digest([run.size, revision]), programs="" if is_behind else run.template)
    return RunMember(run, int(labels[_POD_INDEX]) - spec.get("ordinals", {}).get("start", 0))


def _of_leader_worker_set(pod: Any, owners: _OwnerReader) -> RunMember:
    """Each group is a run. Its workers belong to its leader, so only a label names their owner."""
    labels = labels_of(pod)
    reference = {"name": labels[f"{LWS}name"]}
    owner, run = owners.get(LEADER_WORKER_SET, reference)
    group = str(int(labels[f"{LWS}group-index"]))
    spec = owner["spec"]["leaderWorkerTemplate"]
    templates = [spec[name] for name in ("leaderTemplate", "workerTemplate") if name in spec]
    selector = f"{LWS}name={reference['name']},{LWS}group-index={group}"
    group_size = int(pod["metadata"]["annotations"][f"{LWS}size"])
    run = _with_pods(_separate_run(run, group), group_size, selector, templates)
    # In a rolling update, the owner is ahead of most groups.
    is_updating = "UpdateInProgress" in true_conditions(owner)
    is_behind = is_updating and not any(_is_made_from(pod, template) for template in templates)
    revision = labels[f"{LWS}template-revision-hash"]
    run = replace(run, template=revision, programs="" if is_behind else run.template)
    return RunMember(run, int(labels[f"{LWS}worker-index"]))


def _is_made_from(pod: Any, template: Any) -> bool:
    """Return whether a pod runs a template's programs. Admission may have added a wrapper and variables."""
    containers = {container["name"]: container for container in pod["spec"]["containers"]}

    def is_run(wanted: Any) -> bool:
        actual = containers.get(wanted["name"], {})
        command = wanted.get("command", [])
        has_command = not command or actual.get("command", [])[-len(command) :] == command
        values = [entry for entry in wanted.get("env", ()) if "value" in entry]
        has_values = all(entry in actual.get("env", ()) for entry in values)
        has_rest = all(actual.get(key) == wanted.get(key) for key in ("image", "args"))
        return all((has_command, has_values, has_rest))

    return all(map(is_run, template["spec"]["containers"]))


def _unprotected_member(pod: Any, reference: Mapping[str, Any], code: str) -> RunMember:
    owner = reference or {"kind": "Pod", **pod["metadata"]}
    run = PodRun(pod["metadata"]["namespace"], _digest(owner["uid"]), f"{owner['kind']}/{owner['name']}")
    return RunMember(run, reason=UnprotectedReason(code, owner["kind"] if code == "other-owner" else ""))


def _with_pods(run: PodRun, size: int, selector: str, templates: Iterable[Any]) -> PodRun:
    """Return the run with its size, its pods' selector, and a digest that changes with what they run."""
    containers = [container for template in templates for container in template["spec"]["containers"]]
    # Only these fields: Kueue changes others each time that it admits a job.
    programs = [[container.get(key) for key in ("image", *_PROGRAM_FIELDS)] for container in containers]
    gpus = any(map(gpus_in, containers))
    return replace(run, size=int(size), selector=selector, template=_digest([size, programs]), gpus=gpus)


def _separate_run(run: PodRun, part: str) -> PodRun:
    """Return the run of those of an owner's pods that are independent of its others."""
    readable_prefix = run.name.rpartition("-")[0]
    return replace(
        run, name=f"{readable_prefix}-{_digest([run.owner_uid, part])}", title=f"{run.title}/{part}"
    )


def pod_count(job_spec: Any) -> int:
    return int(job_spec.get("completions") or job_spec.get("parallelism", 1))


def _index_of(pod: Any) -> int:
    return int((pod["metadata"].get("annotations") or {}).get(_INDEX, 0))


def _has_independent_pods(job_spec: Any) -> bool:
    """Return whether a Job's indexes need not run together, as in a sweep."""
    if job_spec.get("completionMode") != "Indexed":
        return False
    return job_spec.get("parallelism", 1) < pod_count(job_spec) or "backoffLimitPerIndex" in job_spec


def _why_no_ranks(job_specs: Iterable[Any]) -> UnprotectedReason | None:
    for spec in job_specs:
        has_ranks = spec.get("completionMode") == "Indexed" and not _has_independent_pods(spec)
        if pod_count(spec) > 1 and not has_ranks:
            return UnprotectedReason("no-ranks")
    return None


def _digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:10]
