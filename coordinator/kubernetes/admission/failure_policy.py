"""Decides whether admission changes a workload's failure rules: so that an eviction costs it no retry, or so
that a Job fails at once if it can't have the snapshot that it asks for. Pure.

deploy/kubernetes/templates/admission-policy.yaml says the same in CEL, and a test compares the two.

The first overrides the word of the workload's owner, and a Job's rules can't be changed back. That is why the
administrator must ask for it, with the chart's `ignoreDisruptions`. In a workload without retries, the driver
then lets no pod start the command again (driver/attempts.py), and must-resume.yaml refuses an unwrapped one.

`kubectl apply` of the same manifest may undo a part of the change, so an update gets that part again.
"""

from __future__ import annotations

from typing import Any

from cw_snapshot.coordinator.kubernetes.admission import runs, wrapping
from cw_snapshot.coordinator.kubernetes.admission.operator_retries import has_no_retries
from cw_snapshot.coordinator.kubernetes.admission.retries import allows_no_retry
from cw_snapshot.coordinator.records.kubernetes.owners import JOB, MPI_JOB, OwnerKind, owner_kind_of
from cw_snapshot.errors import ExitCode

_IGNORE_DISRUPTIONS = {
    "rules": [{"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]}]
}
_REPLACEMENT: dict[str, Any] = {"/spec/podReplacementPolicy": "Failed"}
"""Kubernetes requires this beside a failure policy."""
_NEVER: dict[str, Any] = {"/spec/template/spec/restartPolicy": "Never"}
"""And this."""
_MOST_RULES = 20
"""Kubernetes' limit."""


def patch_for(workload: Any, *, is_new: bool) -> list[dict[str, Any]]:
    """Return the JSON patch for a workload that is being created or updated; empty if it is left alone."""
    kind = owner_kind_of(workload)
    if kind is JOB:
        return _job_patch(workload, is_new=is_new)
    return _roles_patch(workload, kind, is_new=is_new) if kind and _has_restartable_roles(kind) else []


def _job_patch(job: Any, *, is_new: bool) -> list[dict[str, Any]]:
    spec = job["spec"]
    template = {"metadata": {}} | spec["template"]
    if not is_new:
        # Applying the manifest again would be refused if it spells out what we have changed.
        has_our_policy = wrapping.added_policy_of(template) and "podFailurePolicy" in spec
        return _patch(_REPLACEMENT | _NEVER) if has_our_policy else []
    if not _gets_policy(job, template):
        return []
    mark = wrapping.NO_RETRIES if allows_no_retry(spec) else wrapping.HAS_RETRIES
    return _new_policy(template, _IGNORE_DISRUPTIONS, mark) + _patch(_NEVER)


def _has_restartable_roles(kind: OwnerKind) -> bool:
    return kind is MPI_JOB or (kind.restarts is not None and "ExitCode" in kind.restarts.at_eviction)


def _roles_patch(workload: Any, kind: OwnerKind, *, is_new: bool) -> list[dict[str, Any]]:
    """Mark the roles that allow no second start, and have the training operator replace their pods.

    With `ExitCode` it restarts no container, replaces a pod that has got a signal, and fails the workload at
    any other failure. An MPIJob only needs the mark, since its launcher's Job gets a policy like any other.
    """
    assert kind.roles is not None
    spec = workload["spec"]
    templates = {name: {"metadata": {}} | role["template"] for name, role in spec[kind.roles.field].items()}
    if is_new:
        is_left_alone = any(map(wrapping.why_template_is_left_alone, templates.values()))
        names = [] if is_left_alone else _roles_without_retries(spec, kind)
    else:
        names = [name for name, template in templates.items() if wrapping.added_policy_of(template)]

    values_by_path: dict[str, Any] = {}
    for name in names:
        path = f"/spec/{kind.roles.field}/{name}"
        values_by_path[f"{path}/template/metadata"] = _marked(templates[name], wrapping.NO_RETRIES)
        if kind.restarts:
            values_by_path[f"{path}/restartPolicy"] = "ExitCode"
    # At 0, a failed pod may end the workload. At 1, only a restarted container does.
    if names and kind.restarts and has_no_retries(spec):
        values_by_path["/spec/runPolicy/backoffLimit"] = 1
    return _patch(values_by_path)


def _roles_without_retries(spec: Any, kind: OwnerKind) -> list[str]:
    assert kind.roles is not None
    roles = spec[kind.roles.field]
    if "elasticPolicy" in spec:  # its pods start their command again whenever its size changes
        return []
    if kind.restarts is None:
        return [name for name in roles if has_no_retries(spec) and name == "Launcher"]
    policies = {name: role.get("restartPolicy", kind.restarts.default) for name, role in roles.items()}
    return [name for name in roles if has_no_retries(spec) or policies[name] == "Never"]


def refusal_patch_for(job: Any, old: Any) -> list[dict[str, Any]]:
    """Return the JSON patch by which a Job that must resume fails with its first refused pod.

    Any later pod would be refused too. The Job's own rules come first.

    :param old: the Job before an update, or None.
    """
    spec = job["spec"]
    template = spec["template"]
    if template["spec"].get("restartPolicy") != "Never":
        return []
    trainer = template["spec"]["containers"][wrapping.training_container(template)]
    rule = {
        "action": "FailIndex" if "backoffLimitPerIndex" in spec else "FailJob",
        "onExitCodes": {
            "containerName": trainer["name"],
            "operator": "In",
            "values": [int(ExitCode.REFUSED)],
        },
    }
    rules = _rules_of(job)
    added_rule = _patch({"/spec/podFailurePolicy/rules": [*rules, rule]})
    if old:
        # The rules can't be changed, and applying the manifest again would take ours away.
        has_lost_rule = rules and len(_rules_of(old)) == len(rules) + 1
        return added_rule if has_lost_rule else _job_patch(job, is_new=False)
    if "podFailurePolicy" not in spec:
        return _new_policy(template, {"rules": [rule]}, wrapping.FAILS_IF_REFUSED)
    return added_rule if len(rules) < _MOST_RULES else []


def _rules_of(job: Any) -> list[Any]:
    return list(job["spec"].get("podFailurePolicy", {}).get("rules") or ())


def _new_policy(template: Any, policy: Any, mark: str) -> list[dict[str, Any]]:
    metadata = _marked(template, mark)
    return _patch(_REPLACEMENT | {"/spec/podFailurePolicy": policy, "/spec/template/metadata": metadata})


def _marked(template: Any, mark: str) -> Any:
    """Return a pod template's metadata with the mark."""
    annotations = wrapping.annotations_of(template) | {wrapping.ADDED_POLICY: mark}
    return template["metadata"] | {"annotations": annotations}


def _patch(values_by_path: dict[str, Any]) -> list[dict[str, Any]]:
    return [{"op": "add", "path": path, "value": value} for path, value in values_by_path.items()]


def _gets_policy(job: Any, template: Any) -> bool:
    spec = job["spec"]
    if "podFailurePolicy" in spec:  # its owner has decided
        return False
    # Kubernetes allows a failure policy only with `Never`. That is another job than one with `OnFailure`,
    # unless the first restart of a container would fail it.
    if template["spec"].get("restartPolicy") != "Never" and spec.get("backoffLimit") != 0:
        return False
    return runs.has_known_ranks(job) and wrapping.why_template_is_left_alone(template) is None
