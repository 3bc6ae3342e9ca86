"""A real API server with the chart's policies admits nothing that has `cw-snapshot/from` and would start from
the beginning.
"""

from __future__ import annotations

import subprocess
from contextlib import contextmanager
from copy import deepcopy

import pytest
import yaml

from cw_snapshot.coordinator.kubernetes.admission import probes, resume_mark, wrapping
from cw_snapshot.coordinator.kubernetes.admission.annotations import pod_templates
from cw_snapshot.coordinator.records.kubernetes.owners import OWNERS, OWNERS_BY_NAME
from tests.support.kubernetes.api_server import api_server
from tests.support.kubernetes.chart import DEPLOY
from tests.support.kubernetes.cluster import PROGRAMS, until
from tests.support.kubernetes.controllers import kinds, manifests
from tests.support.kubernetes.controllers.objects import add_metadata
from tests.support.kubernetes.random_pods import (
    OF_CONTAINER,
    random_job,
    random_pod,
    random_workload,
    random_workload_with_roles,
)
from tests.support.kubernetes.table_api import TEMPLATE
from tests.support.kubernetes.table_controllers import admitted as admitted_by_webhook

pytestmark = pytest.mark.slow
ASKS = {"cw-snapshot/from": "Job/old"}
KINDS = [name.lower() for name in OWNERS_BY_NAME]
MUTATING = "/apis/admissionregistration.k8s.io/v1beta1/mutatingadmission"
POLICIES = "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicies"


def rendered(template, *options):
    helm = [PROGRAMS / "helm", "template", DEPLOY, "-s", f"templates/{template}", *options]
    helm += ["--api-versions=admissionregistration.k8s.io/v1beta1/MutatingAdmissionPolicy"]
    return subprocess.check_output(helm, text=True)


def path_of(manifest, namespace="team"):
    api = manifest["apiVersion"]
    return (
        f"/{'api' if api == 'v1' else 'apis'}/{api}/namespaces/{namespace}/{kinds.plural(manifest['kind'])}"
    )


def tried(server, manifest, namespace="team"):
    """Return what would be stored, or else the message of the refusal."""
    path = path_of(manifest, namespace)
    status, answer = server.admin.call("POST", path, manifest, server.admin.limit, dryRun="All")
    return answer if status < 300 else answer["message"]


def workload(kind="job", annotations=ASKS):
    manifest = getattr(manifests, kind)("second", "", TEMPLATE, 2)[-1]
    add_metadata(manifest, "annotations", annotations)
    return manifest


def pod(annotations):
    owner = {"apiVersion": "batch/v1", "kind": "Job", "name": "a", "uid": "1", "controller": True}
    metadata = {"name": "pod", "annotations": annotations, "ownerReferences": [owner]}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": TEMPLATE["spec"]}


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    options = "--feature-gates MutatingAdmissionPolicy=true --disable-admission-plugins ServiceAccount"
    options += " --runtime-config admissionregistration.k8s.io/v1beta1=true"
    with api_server(tmp_path_factory.mktemp("api"), options) as made:
        for name, value in (("team", "true"), ("observed", "observe")):
            metadata = {"name": name, "labels": {"cw-snapshot/protect": value}}
            made.ask("POST", "/api/v1/namespaces", {"metadata": metadata})
        made.apply(yaml.safe_dump_all(map(kinds.definition, kinds.CUSTOM)))
        made.apply(rendered("admission-policy.yaml") + rendered("must-resume.yaml"))
        until("the refusal applies", lambda: isinstance(tried(made, workload(), "default"), str), 60)
        until("Jobs are changed", lambda: "FailJob" in str(tried(made, workload())), 60)
        until("all are marked", lambda: all("spec" in tried(made, workload(kind)) for kind in KINDS), 60)
        yield made


def test_the_policies_mark_and_refuse_by_the_rules_of_the_webhook(server):
    refusals = set()
    for seed in range(400):
        manifest = random_workload(seed)
        answer = tried(server, manifest)
        unchanged = tried(server, without_request(manifest))
        if isinstance(unchanged, str):  # such as a pod without its RuntimeClass
            continue
        marked = admitted_by_webhook(manifest)
        templates = deepcopy(list(filter(is_marked, pod_templates(marked))))
        for template in templates if manifest["kind"] == "LeaderWorkerSet" else ():  # as its pods will have
            add_metadata(template, "labels", {f"{wrapping.LWS}name": "a"})
        codes = {reason.code for reason in map(wrapping.why_template_is_left_alone, templates) if reason}
        if codes:
            assert any(f"not protected ({code})" in answer for code in codes), (seed, answer)
            refusals |= codes
            continue
        assert isinstance(answer, dict), (seed, answer)
        assert resume_mark.needs_mark(manifest, None) == ("must-resume" in str(answer["spec"])), seed
        assert added_to(answer) == added_to(marked), seed
    assert len(refusals) == 6


def without_request(manifest):
    return yaml.safe_load(yaml.safe_dump(manifest).replace("cw-snapshot/from", "example.org/from"))


def is_marked(template):
    return wrapping.MUST_RESUME in wrapping.annotations_of(template)


def added_to(stored):
    fields = [stored["spec"].get(name) for name in ("annotations", "runtimePatches", "podFailurePolicy")]
    return [*fields, *map(wrapping.annotations_of, pod_templates(stored))]


@pytest.mark.parametrize("namespace", ["default", "observed"])
def test_in_a_namespace_without_protection_only_what_asks_is_refused(server, namespace):
    for asking, other in [(pod(ASKS), pod({})), *((workload(kind), workload(kind, {})) for kind in KINDS)]:
        assert "its namespace is not protected" in tried(server, asking, namespace)
        assert isinstance(tried(server, other, namespace), dict)


def test_a_marked_pod_is_wrapped_or_refused(server):
    marked = pod({wrapping.MUST_RESUME: "true"})
    assert "--must-resume" in tried(server, marked)["spec"]["containers"][0]["command"]
    del marked["metadata"]["ownerReferences"]
    assert "its pod was not wrapped" in tried(server, marked)


def test_a_stateful_set_that_does_not_ask_for_protection_is_refused(server):
    manifest = workload("statefulset")
    del manifest["spec"]["template"]["metadata"]["labels"][wrapping.PROTECT_LABEL]
    assert "do not ask for protection" in tried(server, manifest)


def test_the_policy_wraps_the_pods_of_the_same_owners_as_the_webhook(server):
    wrapped_kinds = set()
    for manifest in map(random_pod, range(400)):
        answer = tried(server, manifest)
        if isinstance(answer, dict):
            assert wrapping.is_wrapped(answer) == (wrapping.why_left_alone(manifest) is None), manifest
            wrapped_kinds |= (
                {wrapping.owner_kind_of_pod(answer).name} if wrapping.is_wrapped(answer) else set()
            )
    assert wrapped_kinds >= {"Job", "TFJob", "MPIJob", "VolcanoJob"}


def test_the_policy_changes_probes_as_the_webhook_does(server):
    changed = 0
    for fields in OF_CONTAINER:
        manifest = pod({}) | {"spec": {"containers": [{"name": "a", "image": "a", **fields}]}}
        (container,) = tried(server, manifest, "default")["spec"]["containers"]  # with its defaults
        if wrapping.why_left_alone(manifest) is None:
            container |= probes.changed_fields(container, "/.cw-snapshot/pod/cw-standby")
        (answer,) = tried(server, manifest)["spec"]["containers"]
        manifest["spec"]["containers"] = [container]
        (expected,) = tried(server, manifest, "default")["spec"]["containers"]
        assert answer | {"command": [], "volumeMounts": []} == expected | {"command": [], "volumeMounts": []}
        changed += "--probe" in str(answer)
    assert changed == 6


def test_the_agents_may_read_each_kind_and_change_none(server):
    server.apply(rendered("runs.yaml"))

    def status(method, path):
        return server.agent.call(method, path, None, server.agent.limit)[0]

    until("the roles apply", lambda: status("GET", OWNERS[0].path()) == 200, 60)
    for owner in OWNERS:
        assert (status("GET", owner.path()), status("DELETE", owner.path("team", "a"))) == (200, 403)


def test_a_kind_that_is_never_resumed_is_refused(server):
    spec = {"schedule": "@daily", "jobTemplate": {"spec": workload()["spec"]}}
    cron = {"apiVersion": "batch/v1", "kind": "CronJob", "metadata": {"name": "a"}, "spec": spec}
    assert isinstance(tried(server, cron), dict)
    add_metadata(cron, "annotations", ASKS)
    assert "resumes no CronJob" in tried(server, cron)


@pytest.mark.parametrize("kind", KINDS)
def test_its_manifest_can_be_applied_again(server, kind):
    manifest = workload(kind)
    if kind == "job":
        ignores = {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]}
        manifest["spec"]["podFailurePolicy"] = {"rules": [ignores]}
    if kind == "trainjob":
        manifest["spec"]["runtimePatches"] = [{"manager": "example.org/a"}]
    stored = server.ask("POST", path_of(manifest), manifest)
    assert server.ask("PATCH", f"{path_of(manifest)}/second", manifest)["spec"] == stored["spec"]


def test_an_update_is_refused_only_for_a_new_request(server):
    manifest = workload(annotations={})
    path = f"{path_of(manifest, 'observed')}/second"
    server.ask("POST", path_of(manifest, "observed"), manifest)
    with pytest.raises(AssertionError, match="its namespace is not protected"):
        server.ask("PATCH", path, {"metadata": {"annotations": ASKS}})
    with labelled(server, "observed", "true"):
        until("it may ask", lambda: isinstance(tried(server, pod(ASKS), "observed"), dict), 60)
        server.ask("PATCH", path, {"metadata": {"annotations": ASKS}})
    until("it may not ask", lambda: isinstance(tried(server, pod(ASKS), "observed"), str), 60)
    server.ask("PATCH", path, {"spec": {"suspend": True}})
    server.ask("PATCH", path, {"metadata": {"annotations": dict.fromkeys(ASKS)}})


@contextmanager
def labelled(server, namespace, value):
    path = f"/api/v1/namespaces/{namespace}"
    labels = server.ask("GET", path)["metadata"]["labels"]
    server.ask("PATCH", path, {"metadata": {"labels": {"cw-snapshot/protect": value}}})
    try:
        yield
    finally:
        server.ask("PATCH", path, {"metadata": {"labels": labels}})


def test_with_ignore_disruptions_the_policies_change_what_the_webhook_does(server):
    server.ask("DELETE", f"{MUTATING}policybindings")
    server.ask("DELETE", f"{MUTATING}policies")
    server.apply(rendered("admission-policy.yaml", "--set=ignoreDisruptions=true"))
    for kind in ("job", "pytorchjob", "paddlejob", "jaxjob", "xgboostjob", "mpijob"):
        manifest = workload(kind, {}) | {"metadata": {"name": "third"}}
        manifest["spec"] |= {"runPolicy": {"backoffLimit": 0}, "backoffLimit": 0}
        until(
            f"a {kind} is changed", lambda manifest=manifest: "no-retries" in str(tried(server, manifest)), 60
        )
    changed_count = 0
    for manifest in map(random_workload_with_roles, range(200)):
        expected = admitted_by_webhook(manifest, path="/")
        assert tried(server, manifest)["spec"] == expected["spec"]
        changed_count += expected != manifest
    assert 20 < changed_count < 150
    for manifest in map(random_job, range(200)):
        answer = tried(server, manifest)
        if isinstance(answer, dict):
            expected = admitted_by_webhook(manifest, path="/")
            assert added_to(answer) == added_to(expected)
            assert restart_policy_of(answer) == restart_policy_of(expected)


def restart_policy_of(job):
    return job["spec"]["template"]["spec"]["restartPolicy"]


@pytest.mark.parametrize("kind", ["job", "pytorchjob"])
def test_with_ignore_disruptions_a_manifest_can_be_applied_again(server, kind):
    manifest = workload(kind, {})
    manifest["metadata"]["name"] = "third"
    if kind == "job":
        manifest["spec"]["backoffLimit"] = 0
        manifest["spec"]["template"]["spec"]["restartPolicy"] = "OnFailure"
    else:
        manifest["spec"]["runPolicy"] = {"backoffLimit": 0}
    stored = server.ask("POST", path_of(manifest), manifest)
    assert "OnFailure" not in str(stored["spec"])
    assert server.ask("PATCH", f"{path_of(manifest)}/third", manifest)["spec"] == stored["spec"]


def test_a_pod_that_may_run_only_once_is_wrapped_or_refused(server):
    marked = pod({wrapping.ADDED_POLICY: wrapping.NO_RETRIES})
    assert "--require-proof" in tried(server, marked)["spec"]["containers"][0]["command"]
    assert "allows no second start" in tried(server, marked, "default")
    assert isinstance(tried(server, marked | {"spec": marked["spec"] | {"hostPID": True}}), dict)
    assert isinstance(tried(server, pod({wrapping.ADDED_POLICY: wrapping.HAS_RETRIES}), "default"), dict)


def test_without_our_admission_or_protection_it_is_refused(server):
    """This test leaves the server so, and must be the last."""
    server.ask("DELETE", f"{MUTATING}policybindings")
    until("no pod is wrapped", lambda: "its pod was not wrapped" in tried(server, pod(ASKS)), 60)
    for kind in KINDS:
        until("none is marked", lambda kind=kind: "is away" in tried(server, workload(kind)), 60)
    policy, *_ = yaml.safe_load_all(rendered("must-resume.yaml", "--set=protect=false"))
    server.ask("PATCH", f"{POLICIES}/{policy['metadata']['name']}", {"spec": policy["spec"]})
    until("it says why", lambda: "protects no unchanged jobs" in tried(server, workload()), 60)
    assert isinstance(tried(server, pod({})), dict)
