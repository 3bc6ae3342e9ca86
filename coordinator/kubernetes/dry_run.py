"""`doctor`'s check that each labelled namespace wraps a pod, and then admits it.

A policy of the cluster may refuse our volume, and the label would then stop the namespace's jobs (P15). So a
pod is created as a dry run. If that is refused, the same pod with the opt-out tells whether we are the cause.
"""

from __future__ import annotations

from http import HTTPStatus
from typing import Any

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.diagnostics.cluster_checks import summarize
from cw_snapshot.coordinator.host.dropped_errors import dropping
from cw_snapshot.coordinator.kubernetes.admission.wrapping import PROTECT_LABEL, is_wrapped
from cw_snapshot.coordinator.kubernetes.runner.listing import labelled_namespaces
from cw_snapshot.coordinator.protocol.kubernetes_api import KubernetesApi, KubernetesApiError
from cw_snapshot.coordinator.records.store.opening import kubernetes_api
from cw_snapshot.coordinator.schedulers.kubernetes.pods import pod_path
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.findings import Finding, Severity, refusal

_CODE = "wrapped-pods"
_NAME = "cw-snapshot-doctor"
_NOT_CHECKED = "not checked whether wrapped pods are admitted"


def wrapped_pod_findings(settings: Settings) -> list[Finding]:
    """Return nothing outside Kubernetes, and while no namespace is protected."""
    api = None
    with dropping(CwError):  # the check of the cluster file reports that
        api = kubernetes_api(settings)
    if api is None:
        return []
    try:
        protected = [name for name, value in (labelled_namespaces(api) or {}).items() if value == "true"]
        problems = {namespace: _problem_in(api, namespace) for namespace in protected}
    except KubernetesApiError as error:
        return [Finding(_CODE, Severity.WARNING, _NOT_CHECKED, error.message, error.fix)]
    if not protected:
        return []
    all_well = f"{len(protected)} labelled namespace(s) wrap and admit a pod, in a dry run"
    return summarize(_CODE, all_well, ((name, problem) for name, problem in problems.items() if problem))


def _problem_in(api: KubernetesApi, namespace: str) -> Finding | None:
    path = pod_path(namespace)
    # Many clusters admit only images of their own registry.
    examples = api.get(path, lambda page: list(page["items"]), cached=False, limit="1")
    image = examples[0]["spec"]["containers"][0]["image"] if examples else _NAME

    def create(labels: dict[str, str]) -> tuple[bool, Any]:
        status, answer = api.call("POST", path, _pod(image, labels), api.limit, dryRun="All")
        return status == HTTPStatus.CREATED, answer

    is_admitted, answer = create({})
    if is_admitted and is_wrapped(answer):
        return None
    if is_admitted:
        fix = (
            "see `kubectl get pods -n cw-snapshot`, and let the API server reach the webhook's pods on port "
            "10250. If there are none, install the chart again with `admission=webhook`"
        )
        return refusal(
            _CODE, "new pods of labelled namespaces are not wrapped, and so not protected", "", fix
        )
    is_twin_admitted, twins_answer = create({PROTECT_LABEL: "false"})
    if is_twin_admitted:
        fix = (
            "exempt what admission changes from that policy (docs/reference/unchanged-pods.md). Until then, "
            f"run `kubectl label namespace NAME {PROTECT_LABEL}-`"
        )
        what = "the label stops the pods of some namespaces, which refuse a wrapped pod"
        return refusal(_CODE, what, str(answer.get("message")), fix)
    fix = (
        "these namespaces refuse the trial pod also when it is not wrapped. Check that a new Job's pod starts"
    )
    return Finding(_CODE, Severity.WARNING, _NOT_CHECKED, str(twins_answer.get("message")), fix)


def _pod(image: str, labels: dict[str, str]) -> dict[str, Any]:
    """Return a Job's pod that meets the Pod Security Standard `restricted`, and names its resources."""
    owner = {"apiVersion": "batch/v1", "kind": "Job", "name": _NAME, "uid": _NAME, "controller": True}
    amounts = {"cpu": "100m", "memory": "128Mi"}
    container = {
        "name": "train",
        "image": image,
        "command": ["true"],
        "resources": {"requests": amounts, "limits": amounts},
        "securityContext": {
            "allowPrivilegeEscalation": False,
            "capabilities": {"drop": ["ALL"]},
            "runAsNonRoot": True,
            "seccompProfile": {"type": "RuntimeDefault"},
        },
    }
    return {
        "metadata": {"generateName": f"{_NAME}-", "labels": labels, "ownerReferences": [owner]},
        "spec": {"restartPolicy": "Never", "automountServiceAccountToken": False, "containers": [container]},
    }
