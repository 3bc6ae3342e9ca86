"""Which pods can't be migrated. tests/kubernetes migrates the others."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from cw_snapshot.coordinator.protocol.kubernetes_api import KubernetesApi
from cw_snapshot.coordinator.schedulers.kubernetes.pod_checks import pod_refusals
from cw_snapshot.coordinator.schedulers.kubernetes.pod_release import CONTROLLER, INDEX
from cw_snapshot.coordinator.schedulers.kubernetes.pods import CORDON

HOST = "kubernetes.io/hostname"
ADMITTED = {"kueue.x-k8s.io/workload": "job-big-1a2b3"}
IN_A_RACK = {"kueue.x-k8s.io/podset-required-topology": "example.com/rack"}


def template(**spec: object) -> Callable[..., None]:
    return lambda pod, job, claim: job["spec"].update(template={"spec": spec})


def annotated(annotations: dict[str, str]) -> Callable[..., None]:
    return lambda pod, job, claim: pod["metadata"].update(annotations=annotations)


def affinity(*terms: object) -> Callable[..., None]:
    required = {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}
    return template(affinity={"nodeAffinity": required})


def term(key: str, operator: str, *values: str, kind: str = "matchExpressions") -> object:
    return {kind: [{"key": key, "operator": operator, "values": values}]}


@pytest.mark.parametrize(
    ("change", "code"),
    [
        (lambda pod, job, claim: None, None),
        (lambda pod, job, claim: claim.update(accessModes=["ReadWriteOnce"]), "pod-volume"),
        (lambda pod, job, claim: pod["spec"]["volumes"].append({"name": "d", "iscsi": {}}), "pod-volume"),
        (lambda pod, job, claim: job["spec"].update(completionMode="NonIndexed"), "pod-owner"),
        (lambda pod, job, claim: job["spec"].update(selector={"matchLabels": {"a": "b"}}), "pod-owner"),
        (lambda pod, job, claim: job["metadata"].update(uid="a later Job"), "pod-owner"),
        (lambda pod, job, claim: pod["metadata"]["ownerReferences"][0].update(kind="Set"), "pod-owner"),
        (lambda pod, job, claim: pod["metadata"].update(deletionTimestamp="now"), "pod-deleted"),
        (lambda pod, job, claim: pod["status"].clear(), "pod-not-ready"),
        (lambda pod, job, claim: pod["spec"].update(tolerations=[{"key": CORDON}]), None),
        (lambda pod, job, claim: pod["spec"].update(tolerations=[{"effect": "NoExecute"}]), None),
        (lambda pod, job, claim: pod["spec"].update(tolerations=[{}]), "pod-tolerates-cordon"),
        (template(schedulingGates=[{"name": "kueue.x-k8s.io/topology"}]), "pod-kueue-topology"),
        (template(schedulingGates=[{"name": "example.com/quota"}]), None),
        (annotated(ADMITTED | IN_A_RACK), "pod-kueue-topology"),
        (annotated(ADMITTED), None),
        (annotated(IN_A_RACK), None),
        (template(nodeName="n1"), "pod-bound-to-node"),
        (template(nodeSelector={HOST: "n1"}), "pod-bound-to-node"),
        (template(nodeSelector={"pool": "gpu"}), None),
        (affinity(term(HOST, "In", "n1")), "pod-bound-to-node"),
        (affinity(term("metadata.name", "In", "n1", kind="matchFields")), "pod-bound-to-node"),
        (affinity(term(HOST, "In", "n1", "n2")), None),
        (affinity(term(HOST, "In", "n1"), term(HOST, "In", "n2")), None),
        (affinity(term(HOST, "In", "n1"), term("pool", "In", "gpu")), None),
        (affinity(term(HOST, "NotIn", "n2")), None),
    ],
)
def test_refusals(
    api: KubernetesApi, answers: dict[str, Any], change: Callable[..., None], code: str
) -> None:
    owner = {"apiVersion": "batch/v1", "kind": "Job", "name": "big", "uid": "1"}
    pod = {
        "metadata": {"name": "big-0", "namespace": "nlp", "labels": {INDEX: "0"}, "ownerReferences": [owner]},
        "spec": {"volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]},
        "status": {"conditions": [{"type": "Ready", "status": "True"}]},
    }
    spec = {"completionMode": "Indexed", "selector": {"matchLabels": {CONTROLLER: "1"}}}
    job, claim = {"metadata": {"uid": "1"}, "spec": spec}, {"accessModes": ["ReadWriteMany"]}
    change(pod, job, claim)
    answers["/apis/batch/v1/namespaces/nlp/jobs/big"] = job
    answers["/api/v1/namespaces/nlp/persistentvolumeclaims/data"] = {"spec": claim}
    assert [finding.code for finding in pod_refusals(api, pod)] == [code] * bool(code)
