"""The admission policy and the webhook change every pod and Job in the same way, on a real API server."""

from __future__ import annotations

import json

import pytest

from tests.support.kubernetes.cluster import until
from tests.support.kubernetes.random_pods import random_job, random_pod

pytestmark = [pytest.mark.slow, pytest.mark.root]


def test_policy_and_webhook_agree(site) -> None:
    cluster = site.cluster
    cluster.kubectl("create", "namespace", "admission")
    cluster.kubectl("label", "namespace", "admission", "cw-snapshot/protect=true")
    # LeaderWorkerSet's own webhook refuses pods that only have its label.
    (other_webhook,) = cluster.kubectl("get", "mutatingwebhookconfigurations", "-o", "name").split()
    elsewhere = {
        "key": "kubernetes.io/metadata.name",
        "operator": "NotIn",
        "values": ["admission", "default"],
    }
    patch = {"op": "add", "path": "/webhooks/0/namespaceSelector", "value": {"matchExpressions": [elsewhere]}}
    cluster.kubectl("patch", other_webhook, "--type=json", "-p", json.dumps([patch]))
    for name in ("kata", "nvidia"):
        cluster.apply(
            {
                "apiVersion": "node.k8s.io/v1",
                "kind": "RuntimeClass",
                "handler": "runc",
                "metadata": {"name": name},
            }
        )

    def admitted(namespace, make=random_pod):
        shown = r"{.metadata.labels} {.spec}"
        if make is random_job:  # its labels and its selector have its uid
            shown = (
                "{.spec.podFailurePolicy} {.spec.podReplacementPolicy} {.spec.template.metadata.annotations}"
            )
        objects = {"apiVersion": "v1", "kind": "List", "items": [make(seed) for seed in range(200)]}
        words = ("create", "-n", namespace, "--dry-run=server", "-f", "-", "-o", rf'jsonpath={shown}{{"\n"}}')
        return cluster.kubectl(*words, given=json.dumps(objects)).splitlines()

    def count_added(jobs):
        return sum("DisruptionTarget" in job for job in jobs)

    by_policy = admitted("admission")
    assert 50 < sum("cw-snapshot/wrapped" in pod for pod in by_policy) < 150
    assert not any("cw-snapshot/wrapped" in pod for pod in admitted("default"))
    assert not count_added(admitted("admission", random_job))
    try:
        site.install(ignoreDisruptions=True)
        until("Jobs are changed", lambda: count_added(admitted("admission", random_job)))
        jobs_by_policy = admitted("admission", random_job)
        assert 20 < count_added(jobs_by_policy) < 150
        assert not count_added(admitted("default", random_job))
        site.install(admission="webhook", ignoreDisruptions=True)
        until("the policy is gone", lambda: not cluster.kubectl("get", "mutatingadmissionpolicies"))
        for ours, theirs in zip(admitted("admission"), by_policy, strict=True):
            assert ours == theirs
        for ours, theirs in zip(admitted("admission", random_job), jobs_by_policy, strict=True):
            assert ours == theirs
    finally:
        site.install()
