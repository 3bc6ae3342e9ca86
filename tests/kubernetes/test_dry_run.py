"""`doctor` creates a wrapped pod as a dry run, on a real API server with the chart's roles and policies."""

from __future__ import annotations

import pytest

from cw_snapshot.coordinator.kubernetes import dry_run
from cw_snapshot.snapshot.findings import Severity
from tests.support.kubernetes import chart
from tests.support.kubernetes.api_server import api_server
from tests.support.kubernetes.cluster import until

pytestmark = pytest.mark.slow
OPTIONS = """--runtime-config admissionregistration.k8s.io/v1beta1=true
    --feature-gates MutatingAdmissionPolicy=true --disable-admission-plugins ServiceAccount"""
SITES_POLICY = """
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: site}
spec:
  matchConstraints:
    resourceRules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}]
  validations:
    - {expression: "request.namespace != 'strict' || !has(object.spec.volumes)", message: no volumes}
    - expression: request.namespace != 'closed' || object.spec.containers[0].image == 'ours'
      message: foreign image
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: site}
spec: {policyName: site, validationActions: [Deny]}
"""


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with api_server(tmp_path_factory.mktemp("api-server"), OPTIONS) as server:
        server.apply(chart.manifests("runs.yaml", "dry-runs.yaml"))
        yield server


def add_namespace(server, name, value="true"):
    labels = {"cw-snapshot/protect": value, "pod-security.kubernetes.io/enforce": "restricted"}
    server.ask("POST", "/api/v1/namespaces", {"metadata": {"name": name, "labels": labels}})


def test_doctor_tells_whether_the_label_protects_or_stops_pods(server, tmp_path):
    settings = server.settings(tmp_path)

    def finds(*expected):
        def matches():
            findings = dry_run.wrapped_pod_findings(settings)
            print(findings)
            return len(findings) == len(expected) and all(
                finding.severity is severity and words in f"{finding.what} {finding.evidence}"
                for finding, (severity, words) in zip(findings, expected, strict=True)
            )

        until(f"doctor finds {expected}", matches, 30)

    add_namespace(server, "observed", "observe")
    finds()
    add_namespace(server, "team")
    finds((Severity.REFUSAL, "not wrapped"))
    wrapping = chart.manifests("admission-policy.yaml", admission="policy")
    server.apply(
        wrapping.replace("admissionregistration.k8s.io/v1\n", "admissionregistration.k8s.io/v1beta1\n")
    )
    finds((Severity.OK, "1 labelled namespace"))
    assert server.ask("GET", "/api/v1/pods")["items"] == []

    server.apply(SITES_POLICY)
    add_namespace(server, "strict")
    add_namespace(server, "closed")
    finds((Severity.WARNING, "foreign image"), (Severity.REFUSAL, "no volumes"))
    server.ask("POST", "/api/v1/namespaces/closed/pods", dry_run._pod("ours", {}))
    finds((Severity.REFUSAL, "refuse a wrapped pod strict: "))


def test_the_agents_can_create_no_real_pod(server):
    def answer(namespace, **query):
        path = f"/api/v1/namespaces/{namespace}/pods"
        return server.agent.call("POST", path, dry_run._pod("image", {}), server.agent.limit, **query)

    add_namespace(server, "guarded")
    until("the policy applies", lambda: "only as a dry run" in str(answer("default", dryRun="All")))
    assert answer("guarded", dryRun="All")[0] == 201
    for namespace in ("guarded", "default"):
        status, refusal = answer(namespace)
        assert status == 403 and "only as a dry run" in refusal["message"]
