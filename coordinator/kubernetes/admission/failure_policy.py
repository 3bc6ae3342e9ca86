"""Decides whether admission gives a Job a failure policy by which an eviction costs it no retry. Pure.

deploy/kubernetes/templates/admission-policy.yaml says the same in CEL, and a test compares the two.

A Job's `podFailurePolicy` and its template can't be changed later, so the policy outlasts our admission. A
pod that then replaces an evicted one is not wrapped, and starts from the beginning. That is why the
administrator must ask for this, with the chart's `ignoreDisruptions`.

The patch only adds to a manifest, so `kubectl apply` of that manifest finds nothing to undo.
"""

from __future__ import annotations

from typing import Any

from cw_snapshot.coordinator.kubernetes.admission import runs, wrapping
from cw_snapshot.coordinator.kubernetes.admission.retries import allows_no_retry

_IGNORE_DISRUPTIONS = {
    "rules": [{"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]}]
}


def patch_for(job: Any, *, is_new: bool) -> list[dict[str, Any]]:
    """Return the JSON patch for a Job that is being created or updated; empty if it is left alone."""
    spec = job["spec"]
    template = {"metadata": {}} | spec["template"]
    # Kubernetes requires this value beside a failure policy.
    values_by_path: dict[str, Any] = {"/spec/podReplacementPolicy": "Failed"}
    if not is_new:
        # A manifest may spell out the default, and applying it again would then be refused.
        has_our_policy = wrapping.added_policy_of(template) and "podFailurePolicy" in spec
        if not has_our_policy or spec.get("podReplacementPolicy") == "Failed":
            return []
    elif _gets_policy(job, template):
        mark = wrapping.NO_RETRIES if allows_no_retry(spec) else wrapping.HAS_RETRIES
        annotations = (template["metadata"].get("annotations") or {}) | {wrapping.ADDED_POLICY: mark}
        values_by_path["/spec/podFailurePolicy"] = _IGNORE_DISRUPTIONS
        values_by_path["/spec/template/metadata"] = template["metadata"] | {"annotations": annotations}
    else:
        return []
    return [{"op": "add", "path": path, "value": value} for path, value in values_by_path.items()]


def _gets_policy(job: Any, template: Any) -> bool:
    spec = job["spec"]
    if "podFailurePolicy" in spec:  # its owner has decided
        return False
    # Kubernetes allows a failure policy only with `Never`, and another restartPolicy is another job.
    if template["spec"].get("restartPolicy") != "Never":
        return False
    return runs.has_known_ranks(job) and wrapping.why_template_is_left_alone(template) is None
