"""Which pods are wrapped, and which run and rank each has."""

from __future__ import annotations

import base64
import http.client
import json
import socket
import ssl
import threading

import pytest

from cw_snapshot.coordinator.kubernetes.admission import webhook, wrapping
from cw_snapshot.coordinator.kubernetes.admission.runs import is_over, member_of
from cw_snapshot.lab import certificates
from tests.support.kubernetes.random_pods import UNSUPPORTED_PROBES, random_pod
from tests.support.kubernetes.table_api import TEMPLATE, TableApi, job_spec

GPU = {"resources": {"limits": {"nvidia.com/gpu": "8"}}}


@pytest.fixture
def table():
    return TableApi()


def member(table, owner, index=0, **metadata):
    return member_of(table.pod("pod", owner, index, **metadata), table.get)


def memory(size):
    return {"resources": {"requests": {"memory": size}}}


@pytest.mark.parametrize(
    "containers",
    [
        {"pytorch": memory("1Ti"), "istio-proxy": GPU},
        {"cache": memory("1Ti"), "node": {}},
        {"linkerd-proxy": memory("1Gi"), "main": {}},
        {"sync": memory("1G"), "main": memory("1Gi"), "other": memory("1024Mi")},
    ],
)
def test_the_second_container_trains(containers):
    spec = {"containers": [{"name": name, **fields} for name, fields in containers.items()]}
    assert wrapping.training_container({"metadata": {}, "spec": spec}) == 1


@pytest.mark.parametrize(("gpus", "is_wrapped"), [("8", False), ("0", True)])
def test_a_pod_with_amds_gpus_is_left_alone(table, gpus, is_wrapped):
    template = {"spec": {"containers": [{"name": "a", "resources": {"limits": {"amd.com/gpu": gpus}}}]}}
    pod = table.pod("pod", table.job(1, template=template))
    assert wrapping.is_wrapped(pod) == is_wrapped
    assert is_wrapped or wrapping.why_left_alone(pod).code == "other-gpus"


@pytest.mark.parametrize(
    ("resource", "gpus"),
    [("nvidia.com/a100", 2), ("nvidia.com/gpu.shared", 2), ("nvidia.com/hostdev", 0), ("rdma/hca", 0)],
)
def test_gpus_may_be_named_after_their_model_and_nics_are_none(resource, gpus):
    assert wrapping.gpus_in({"resources": {"limits": {resource: "2"}}}) == gpus


def pod_with(table, container, **labels):
    template = {"spec": {"containers": [{"name": "a", **container}]}}
    return table.pod("pod", table.job(1, template=template), labels=labels)


def test_probes_are_run_by_the_wrapper_and_a_terminal_stays(table):
    container = {
        "tty": True,
        "ports": [{"name": "web", "containerPort": 80}],
        "startupProbe": {"tcpSocket": {"port": "web"}, "failureThreshold": 30},
        "livenessProbe": {"httpGet": {"port": 81, "httpHeaders": [{"name": "A", "value": "b"}]}},
        "readinessProbe": {"exec": {"command": ["true"]}, "timeoutSeconds": 5, "periodSeconds": 2},
    }
    (wrapped,) = pod_with(table, container)["spec"]["containers"]
    words = [wrapped["command"][0], "--probe"]
    assert wrapped["startupProbe"]["exec"]["command"] == [*words, "1", "0", "30", "tcp", "80"]
    assert wrapped["livenessProbe"] == {
        "exec": {"command": [*words, "1", "300", "3", "http", "81", "/", "A: b"]},
        "timeoutSeconds": 11,
    }
    assert wrapped["readinessProbe"] == {
        "exec": {"command": [*words, "5", "0", "0", "exec", "true"]},
        "timeoutSeconds": 15,
        "periodSeconds": 2,
    }
    assert wrapped["tty"] and [variable["name"] for variable in wrapped["env"]] == ["CW_PROBE_IP"]


@pytest.mark.parametrize("probe", UNSUPPORTED_PROBES)
def test_a_probe_that_the_wrapper_cant_run_is_named_and_stays(table, probe):
    pod = pod_with(table, {"livenessProbe": probe})
    assert not wrapping.is_wrapped(pod) and pod["spec"]["containers"][0]["livenessProbe"] == probe
    reason = wrapping.why_left_alone(pod)
    assert (reason.code, reason.evidence.split()[0]) == ("probes", "livenessProbe")


def test_a_pod_that_may_serve_never_looks_ready_through_us(table):
    pod = pod_with(table, {"readinessProbe": {"tcpSocket": {"port": 1}}}, **{f"{wrapping.LWS}name": "a"})
    assert not wrapping.is_wrapped(pod) and "may serve" in wrapping.why_left_alone(pod).evidence


def test_no_pod_is_wrapped_twice_or_loses_a_word(table):
    wrapped = 0
    for seed in range(200):
        template = random_pod(seed)
        pod = table.pod("pod", table.job(1, template=template))
        wrapped += wrapping.is_wrapped(pod)
        assert wrapping.patch_for(pod, 300) == []
        for before, after in zip(template["spec"]["containers"], pod["spec"]["containers"], strict=True):
            if before != after:
                assert after["command"][after["command"].index("--") + 1 :] == before.get("command", [])
                assert ("--entry-point" in after["command"]) == ("command" not in before)
    assert 50 < wrapped < 200


def test_each_job_of_a_cron_job_and_each_namesake_is_another_run(table):
    cron = table.add("batch/v1", "CronJob", "nightly", {})
    job = table.job(2, owner=cron)
    first = member(table, job, 1)
    assert (first.run.title, first.run.size, first.rank, first.reason) == ("Job/llama", 2, 1, None)
    job["status"] = {"conditions": [{"type": "Suspended", "status": "True"}]}
    assert not is_over(first.run, table.get)
    job["metadata"]["uid"] = "another"
    assert is_over(first.run, table.get)
    assert member(table, job).run.name != first.run.name


@pytest.mark.parametrize("spec", [{"parallelism": 2}, {"backoffLimitPerIndex": 1}])
def test_each_index_of_a_sweep_is_a_run(table, spec):
    members = [member(table, table.job(3, **spec), index) for index in range(3)]
    assert {(each.run.size, each.rank, each.reason) for each in members} == {(1, 0, None)}
    assert len({each.run.name for each in members}) == 3


def test_a_job_sets_ranks_span_its_jobs_but_not_its_download(table):
    waits = [{"name": "download", "status": "Complete"}]
    parts = [
        {"name": "download", "template": {"spec": {"template": TEMPLATE}}},
        {"name": "leader", "dependsOn": waits, "template": {"spec": job_spec(1)}},
        {"name": "workers", "replicas": 2, "template": {"spec": job_spec(3)}},
    ]
    train = table.add("trainer.kubeflow.org/v1alpha1", "TrainJob", "llama", {})
    job_set = table.add("jobset.x-k8s.io/v1alpha2", "JobSet", "llama", {"replicatedJobs": parts}, train)

    def of(part, job, index):
        labels = {"jobset.sigs.k8s.io/replicatedjob-name": part, "jobset.sigs.k8s.io/job-index": str(job)}
        return member(table, table.job(1, f"{part}-{job}", job_set), index, labels=labels)

    members = [of("leader", 0, 0), *(of("workers", job, index) for job in range(2) for index in range(3))]
    assert [each.rank for each in members] == list(range(7))
    (run,) = {each.run for each in members}
    assert (run.title, run.size) == ("TrainJob/llama", 7)
    download = of("download", 0, 0).run
    assert download.size == 1 and download.name != run.name
    assert of("workers", 2, 0).reason.code == of("forged", 0, 0).reason.code == "no-ranks"


@pytest.mark.parametrize(("masters", "most"), [(1, 2), (0, 2), (0, 4)])
def test_a_pytorch_job(table, masters, most):
    roles = {"Worker": {"replicas": 2, "template": TEMPLATE}} | (
        {"Master": {"template": TEMPLATE}} if masters else {}
    )
    spec = {"pytorchReplicaSpecs": roles, "elasticPolicy": {"minReplicas": 2, "maxReplicas": most}}
    labels = {"training.kubeflow.org/replica-type": "worker", "training.kubeflow.org/replica-index": "1"}
    last = member(table, table.add("kubeflow.org/v1", "PyTorchJob", "llama", spec), labels=labels)
    assert (last.run.size, last.rank, last.reason) == (2 + masters, 1 + masters, None)
    assert last.run.is_elastic == (most > 2)


def test_jobs_that_cannot_be_protected(table):
    ray = table.add("ray.io/v1", "RayJob", "ray", {})
    assert member(table, table.job(1, owner=ray)).reason.code == "other-owner"
    for api, kind in (("kubeflow.org/v1", "MPIJob"), ("apps/v1", "StatefulSet")):
        assert member(table, table.add(api, kind, "llama", {})).reason.code == "other-owner"
    assert member(table, table.job(2, completionMode="NonIndexed")).reason.code == "no-ranks"
    assert member(table, table.job(5000)).reason.code == "too-many"
    assert member(table, None).reason.code == "no-owner"


def test_an_owner_is_never_read_from_another_namespace(table):
    pod = table.pod("pod", table.job(1, "../../victim/jobs/llama"))
    assert member_of(pod, pytest.fail).reason.code == "no-owner"


def test_the_webhook_allows_and_outlasts_nonsense(table, tmp_path):
    certificates.write_certificates("test", {"tls": "127.0.0.1"}, tmp_path)
    (tmp_path / "tls.pem").rename(tmp_path / "tls.crt")
    pod = table.pod("pod", table.job(1), wrapped=False)
    trust = ssl.create_default_context(cafile=tmp_path / "ca.pem")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        server = threading.Thread(target=webhook.serve_webhook, args=(listener, tmp_path, 60))
        server.start()

        def post(body, headers=None):
            client = http.client.HTTPSConnection(*listener.getsockname(), context=trust)
            client.request("POST", "/", body, headers or {})
            with client.getresponse() as answer:
                return answer.status, answer.read()

        try:
            for nonsense in ("", "[]", "[" * 10**5, '{"request": {"uid": 1, "object": {"spec": {}}}}'):
                assert post(nonsense)[0] == 400
            assert post(None, {"Content-Length": str(1 << 40)})[0] == 413
            response = json.loads(post(json.dumps({"request": {"uid": "7", "object": pod}}))[1])["response"]
        finally:
            listener.shutdown(socket.SHUT_RDWR)
            server.join()
    assert (response["uid"], response["allowed"]) == ("7", True)
    assert json.loads(base64.b64decode(response["patch"])) == wrapping.patch_for(pod, 60) != []
