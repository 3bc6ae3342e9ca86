"""Checks whether a pod's Job would make a second pod that can take its place. Changes nothing."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from cw_snapshot.coordinator.kubernetes.api import KubernetesApi
from cw_snapshot.coordinator.kubernetes.pod_release import CONTROLLER, INDEX, job_of
from cw_snapshot.coordinator.kubernetes.pods import PodInfo, true_conditions
from cw_snapshot.snapshot.findings import Finding, refusal

_RIGHTS = (
    *(("", "pods", verb) for verb in ("list", "patch", "delete")),
    ("", "nodes", "patch"),
    ("", "persistentvolumeclaims", "get"),
    ("batch", "jobs", "get"),
)
"""The group, resource and verb of each right that a migration needs beyond the base's."""
_SHARED_MODES = frozenset(("ReadWriteMany", "ReadOnlyMany"))
_DISKS = frozenset(("awsElasticBlockStore", "azureDisk", "cinder", "fc", "gcePersistentDisk", "iscsi", "rbd"))
"""The kinds of volume that name a block device without a claim."""


def missing_rights(api: KubernetesApi, namespace: str) -> list[Finding]:
    """Return a refusal if we may not do all that the migration of a pod in this namespace needs."""

    def allowed(group: str, resource: str, verb: str) -> bool:
        wanted = {"group": group, "resource": resource, "verb": verb}
        wanted |= {} if resource == "nodes" else {"namespace": namespace}
        path = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews"
        review = api.change("POST", path, {"spec": {"resourceAttributes": wanted}})
        return bool(review.get("status", {}).get("allowed"))

    lacking = [f"{right[2]} {right[1]}" for right in _RIGHTS if not allowed(*right)]
    fix = "add `healing` to the `components` of your kustomization, or set the Helm value of that name"
    what = "the agents lack the rights to migrate pods"
    return [refusal("pod-rights", what, ", ".join(lacking), fix)] if lacking else []


def pod_refusals(api: KubernetesApi, pod: Any) -> list[Finding]:
    """Return what keeps a core/v1 Pod from being migrated."""
    found = [*_of_owner(pod, job_of(api, pod)), *_of_state(pod), *_of_volumes(api, pod)]
    return [finding.at(f"pod {pod['metadata']['name']}") for finding in found]


def _of_owner(pod: Any, job: Any) -> Iterator[Finding]:
    if job is None or job["spec"].get("completionMode") != "Indexed":
        owners = ", ".join(PodInfo.from_json(pod).owners) or "nothing"
        fix = "run it as a Job or JobSet with `completionMode: Indexed`"
        yield refusal(
            "pod-owner", "only an Indexed Job makes a second pod of a rank", f"owned by {owners}", fix
        )
    elif CONTROLLER not in job["spec"]["selector"].get("matchLabels", {}):
        what = f"the Job does not select its pods by {CONTROLLER}"
        yield refusal("pod-owner", what, "manualSelector", "let Kubernetes generate the Job's selector")
    elif INDEX not in pod["metadata"]["labels"]:
        yield refusal("pod-owner", f"the pod has no label {INDEX}", "", "use Kubernetes 1.30 or later")


def _of_state(pod: Any) -> Iterator[Finding]:
    info = PodInfo.from_json(pod)
    if info.deleted:
        yield refusal("pod-deleted", "the pod is being deleted", "", "let --on-signal TERM save the job")
    elif "Ready" not in true_conditions(pod):
        what = "after a failed migration, the Job would delete a pod that is not ready"
        yield refusal("pod-not-ready", what, "", "wait until it is ready, or remove its readinessProbe")
    tolerations = pod["spec"].get("tolerations", ())
    if any(not one.get("key") and one.get("effect", "") in ("", "NoSchedule") for one in tolerations):
        what, fix = "the new pod could be placed on the same node", "remove that toleration, or give it a key"
        yield refusal("pod-tolerates-cordon", what, "it tolerates every taint", fix)


def _of_volumes(api: KubernetesApi, pod: Any) -> Iterator[Finding]:
    what, fix = "only one node can mount a volume", "use a claim with ReadWriteMany or ReadOnlyMany"
    for volume in pod["spec"].get("volumes", ()):
        if claim := volume.get("persistentVolumeClaim", {}).get("claimName"):
            path = f"/api/v1/namespaces/{pod['metadata']['namespace']}/persistentvolumeclaims/{claim}"
            modes = api.get(path, lambda found: list(found["spec"]["accessModes"])) or []
            if not _SHARED_MODES.intersection(modes):
                yield refusal("pod-volume", what, f"claim {claim} is {', '.join(modes) or 'gone'}", fix)
        for kind in _DISKS.intersection(volume):
            if not volume[kind].get("readOnly"):
                yield refusal("pod-volume", what, f"volume {volume['name']} is a writable {kind}", fix)
