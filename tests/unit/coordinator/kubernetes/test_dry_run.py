"""What `doctor` makes of a namespace's answers to its trial pod."""

from __future__ import annotations

import pytest

from cw_snapshot.coordinator.kubernetes.admission.wrapping import is_wrapped, patch_for
from cw_snapshot.coordinator.kubernetes.dry_run import wrapped_pod_findings
from cw_snapshot.coordinator.protocol.kubernetes_api import KubernetesApi
from cw_snapshot.snapshot.findings import Severity
from tests.support.kubernetes.large_cluster import PagingServer, leaders_settings
from tests.support.kubernetes.table_api import apply_patch


@pytest.mark.parametrize(
    ("wraps", "refuses", "severity", "words"),
    [
        (True, lambda _: False, Severity.OK, "1 labelled namespace"),
        (False, lambda _: False, Severity.REFUSAL, "not wrapped"),
        (True, is_wrapped, Severity.REFUSAL, "refuse a wrapped pod team: by a policy"),
        (True, lambda _: True, Severity.WARNING, "not checked"),
    ],
)
def test_the_verdict(tmp_path, monkeypatch, wraps, refuses, severity, words):
    server = PagingServer()
    for name, value in (("team", "true"), ("pilot", "observe")):
        server.put("namespaces", {"metadata": {"name": name, "labels": {"cw-snapshot/protect": value}}})
    serve = server.serve

    def admit(method, path, query, pod):
        if method == "GET":
            return serve(method, path, query, pod)
        assert (path, query) == ("/api/v1/namespaces/team/pods", {"dryRun": "All"})
        apply_patch(pod, patch_for(pod, 300) if wraps else [])
        return (403, {"message": "by a policy"}) if refuses(pod) else (201, pod)

    monkeypatch.setattr(server, "serve", admit)
    monkeypatch.setattr(KubernetesApi, "_request", lambda _, *request: server.request(*request))
    (finding,) = wrapped_pod_findings(leaders_settings(tmp_path))
    assert finding.severity is severity
    assert words in f"{finding.what} {finding.evidence}"
