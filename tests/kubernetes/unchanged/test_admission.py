"""The admission policy and the webhook change every pod and workload alike, on a real API server."""

from __future__ import annotations

import json
import re

import pytest

from tests.support.kubernetes.cluster import until
from tests.support.kubernetes.random_pods import random_job, random_pod, random_workload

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

    def pod_with_retries(seed):
        """Any other is refused where it is not wrapped."""
        pod = random_pod(seed)
        pod["metadata"]["annotations"].pop("cw-snapshot/added-failure-policy", None)
        return pod

    def asking_pod(seed):
        pod = random_pod(seed)
        pod["metadata"]["annotations"]["cw-snapshot/from" if seed % 2 else "cw-snapshot/must-resume"] = "true"
        return pod

    def answers_to_asking():
        """Return the specs of the admitted objects, and the refusals of the others."""
        items = [*map(random_workload, range(400)), *map(asking_pod, range(40))]
        objects = json.dumps({"apiVersion": "v1", "kind": "List", "items": items})
        words = ("create", "-n", "admission", "--dry-run=server", "-f", "-", "-o", r'jsonpath={.spec}{"\n"}')
        done = cluster.run(*words, given=objects)
        return re.sub(r"[0-9a-f-]{36}", "UID", done.stdout).splitlines() + done.stderr.splitlines()

    def count_added(jobs):
        return sum("DisruptionTarget" in job for job in jobs)

    by_policy = admitted("admission")
    assert 50 < sum("cw-snapshot/wrapped" in pod for pod in by_policy) < 150
    assert not any("cw-snapshot/wrapped" in pod for pod in admitted("default", pod_with_retries))
    assert not count_added(admitted("admission", random_job))
    try:
        site.install(ignoreDisruptions=True)
        until("Jobs are changed", lambda: count_added(admitted("admission", random_job)))
        jobs_by_policy = admitted("admission", random_job)
        assert 20 < count_added(jobs_by_policy) < 150
        assert not count_added(admitted("default", random_job))
        asking_by_policy = answers_to_asking()
        for sign in ("--must-resume", "FailJob", "runtimePatches", "can't resume"):
            assert sum(sign in answer for answer in asking_by_policy) > 10, sign
        site.install(admission="webhook", ignoreDisruptions=True)
        until("the policy is gone", lambda: not cluster.kubectl("get", "mutatingadmissionpolicies"))
        for ours, theirs in zip(admitted("admission"), by_policy, strict=True):
            assert ours == theirs
        for ours, theirs in zip(admitted("admission", random_job), jobs_by_policy, strict=True):
            assert ours == theirs
        for ours, theirs in zip(answers_to_asking(), asking_by_policy, strict=True):
            assert ours == theirs
    finally:
        site.install()
