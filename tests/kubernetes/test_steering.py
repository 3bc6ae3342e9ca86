"""A saved run's pods wait for nodes that fit, on a real API server and scheduler without kubelets."""

from __future__ import annotations

import json
import subprocess
from contextlib import contextmanager
from dataclasses import replace
from types import SimpleNamespace

import pytest
import yaml

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.kubernetes.admission import affinity
from cw_snapshot.coordinator.kubernetes.admission.wrapping import labels_of
from cw_snapshot.coordinator.kubernetes.runner import steering
from cw_snapshot.coordinator.records.kubernetes.documents import PodRunDocuments
from cw_snapshot.coordinator.records.kubernetes.run_record import PodRun, PodRunRecord, RunGeneration
from tests.support.kubernetes.api_server import api_server
from tests.support.kubernetes.chart import DEPLOY
from tests.support.kubernetes.cluster import PROGRAMS, until
from tests.support.node_kinds import kind, needs_from

PODS = "/api/v1/namespaces/team/pods"
KINDS = {"h100": kind(), "a100": kind("A100")}
RUN = PodRun("team", "llama-1", "Job/llama", "/apis/batch/v1/namespaces/team/jobs/llama", "uid-1")
REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"


@contextmanager
def scheduler(server):
    words = [
        PROGRAMS / "kube-scheduler",
        "--kubeconfig",
        "kubeconfig",
        "--leader-elect=false",
        "--secure-port=0",
    ]
    cluster = {"server": f"https://127.0.0.1:{server.port}", "certificate-authority": "ca.pem"}
    configuration = {
        "clusters": [{"name": "test", "cluster": cluster}],
        "users": [{"name": "test", "user": {"tokenFile": "admin"}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        "current-context": "test",
    }
    (server.folder / "kubeconfig").write_text(json.dumps(configuration))
    with (server.folder / "scheduler.log").open("w") as log:
        process = subprocess.Popen(["setpriv", "--pdeathsig=KILL", *words], cwd=server.folder, stderr=log)
        try:
            yield
        finally:
            process.kill()
            process.wait()


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    options = "--feature-gates MutatingAdmissionPolicy=true"
    options += " --runtime-config admissionregistration.k8s.io/v1beta1=true"
    with api_server(tmp_path_factory.mktemp("api"), options) as made, scheduler(made):
        helm = [PROGRAMS / "helm", "template", DEPLOY, "--set=protect=true"]
        helm += ["--api-versions=admissionregistration.k8s.io/v1beta1/MutatingAdmissionPolicy"]
        chart = subprocess.check_output([*helm, "-s", "templates/steering.yaml", "-s", "templates/runs.yaml"])
        team = {"name": "team", "labels": {"cw-snapshot/protect": "true"}}
        made.ask("POST", "/api/v1/namespaces", {"metadata": team})
        made.ask("POST", "/api/v1/namespaces/team/serviceaccounts", {"metadata": {"name": "default"}})
        made.apply(yaml.safe_dump_all(filter(None, yaml.safe_load_all(chart))))
        for name in KINDS:
            node = {
                "metadata": {"name": name, "labels": {"gpu": name}},
                "status": {"allocatable": {"pods": "9"}},
            }
            made.ask("POST", "/api/v1/nodes", node)
            made.ask("PATCH", f"/api/v1/nodes/{name}", {"spec": {"taints": None}})
        yield made


def pod(name="pod", uid="uid-1", labels=None, annotations=None, **spec):
    owner = {"apiVersion": "batch/v1", "kind": "Job", "name": "llama", "uid": uid, "controller": True}
    metadata = {"name": name, "ownerReferences": [owner], "labels": labels, "annotations": annotations}
    metadata = {key: value for key, value in metadata.items() if value}
    return {"metadata": metadata, "spec": {"containers": [{"name": "main", "image": "image"}], **spec}}


def admitted(server, new_pod):
    status, answer = server.admin.call("POST", PODS, new_pod, server.admin.limit, dryRun="All")
    assert status < 300, answer
    return answer["spec"].get("affinity")


def test_the_policy_and_the_webhook_give_the_same_affinity(server):
    entries = {"uid-1": "t1 a b", "uid-1.3": "t2 c", "team.set": "t3 d", "team.set.2": "t4 e"}
    server.ask("PATCH", "/api/v1/namespaces/cw-snapshot/configmaps/steering", {"data": entries})
    index_3 = pod(annotations={"batch.kubernetes.io/job-completion-index": "3"})
    until("the policy applies", lambda: "any-t2" in str(admitted(server, index_3)))
    terms = [
        {"matchExpressions": [{"key": "zone", "operator": "In", "values": ["a"]}]},
        {"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["h100"]}]},
    ]
    preferred = {"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 1, "preference": terms[0]}]}
    of_mpi_job = {"operator-name": "mpi-operator", "job-name": "set"}
    steered = [
        pod(),
        index_3,
        pod(annotations={"batch.kubernetes.io/job-completion-index": "4"}),
        pod(uid="other", labels={"jobset.sigs.k8s.io/jobset-name": "set"}),
        pod(
            labels={"leaderworkerset.sigs.k8s.io/name": "set", "leaderworkerset.sigs.k8s.io/group-index": "2"}
        ),
        pod(uid="other", labels={f"training.kubeflow.org/{key}": value for key, value in of_mpi_job.items()}),
        pod(affinity={"podAffinity": {}}),
        pod(affinity={"nodeAffinity": preferred}),
        pod(affinity={"nodeAffinity": {REQUIRED: {"nodeSelectorTerms": terms}}}),
    ]
    for new_pod in steered:
        (patch,) = affinity.patch_for(new_pod, "team", lambda key: entries.get(key, ""))
        assert admitted(server, new_pod) == patch["value"]
    for new_pod in (pod(uid="other"), pod(nodeName="a100")):
        assert not affinity.patch_for(new_pod, "team", lambda key: entries.get(key, ""))
        assert admitted(server, new_pod) is None


@pytest.mark.parametrize("end", ["a node is free", "time is over", "another selector", "started anew"])
def test_a_saved_runs_pod_waits_for_a_node_that_fits(server, tmp_path, monkeypatch, end):
    settings = Settings(tmp_path, cluster=tmp_path)
    documents = PodRunDocuments.of(Settings(tmp_path))
    saved = PodRunRecord(RUN, generation=RunGeneration(state="adopted", has_snapshot=True))
    documents.change("team", RUN.name, lambda _: saved)
    monkeypatch.setattr(steering.Cluster, "load", lambda _: SimpleNamespace(nodes=KINDS))
    monkeypatch.setattr(steering, "kinds_of", lambda *_: KINDS)
    monkeypatch.setattr(steering, "open_repository", lambda _: "repository")
    monkeypatch.setattr(steering, "needs_of", lambda *_: needs_from(kind()))
    steerer = steering.PodSteerer(server.agent, documents, print)
    name = end.replace(" ", "-")

    def steer_until(what, condition):
        return until(what, lambda: steerer.steer(settings, documents.runs()) or condition(), 60)

    def cordon(is_cordoned):
        server.ask("PATCH", "/api/v1/nodes/h100", {"spec": {"unschedulable": is_cordoned}})

    cordon(True)
    steer_until("pods are steered", lambda: steering.token_of_run(saved) in str(admitted(server, pod())))
    selector = {"gpu": "a100"} if end == "another selector" else {}
    server.ask("POST", PODS, pod(name, labels={"cw-snapshot/wrapped": "true"}, nodeSelector=selector))
    until("it waits", lambda: "Unschedulable" in str(server.ask("GET", f"{PODS}/{name}")["status"]))

    if end == "a node is free":
        steerer.steer(settings, documents.runs())
        cordon(False)
    elif end == "time is over":
        later = runtime.time() + 1001
        monkeypatch.setattr(runtime, "time", lambda: later)
    elif end == "started anew":
        documents.change("team", RUN.name, lambda _: replace(saved, generation=RunGeneration(1)))
    node = steer_until("it has a node", lambda: server.ask("GET", f"{PODS}/{name}")["spec"].get("nodeName"))
    assert node == ("h100" if end == "a node is free" else "a100")

    def released_nodes():
        steerer.steer(settings, documents.runs())
        nodes = server.ask("GET", "/api/v1/nodes")["items"]
        return [node["metadata"]["name"] for node in nodes if affinity.RELEASE_PREFIX in str(labels_of(node))]

    needed = [] if end == "a node is free" else ["a100"]
    until("only the label is left by which a kubelet admits the pod", lambda: released_nodes() == needed, 30)
    server.ask("DELETE", f"{PODS}/{name}", {"gracePeriodSeconds": 0})
    until("no label is left", lambda: not released_nodes(), 30)
