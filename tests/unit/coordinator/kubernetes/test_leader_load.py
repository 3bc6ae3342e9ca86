"""One paged reading serves the leader's loops (P12), and is no evidence against saved work (P18)."""

from __future__ import annotations

from copy import deepcopy
from dataclasses import replace
from unittest.mock import Mock

import pytest

from cw_snapshot.coordinator.kubernetes.runner import fleet
from cw_snapshot.coordinator.policy.healing.pods import PodHealing
from cw_snapshot.coordinator.policy.jobs.discovery import healable_jobs
from cw_snapshot.coordinator.protocol import kubernetes_api
from cw_snapshot.coordinator.protocol.kubernetes_api import KubernetesApi, KubernetesApiError
from cw_snapshot.coordinator.records.kubernetes.documents import PodRunDocuments
from cw_snapshot.coordinator.records.store.kubernetes import objects
from tests.support.kubernetes.large_cluster import CountedLeader, PagingServer, add_jobs, leaders_settings


@pytest.fixture
def server(monkeypatch):
    server = PagingServer()
    monkeypatch.setattr(KubernetesApi, "_request", lambda _, *request: server.request(*request))
    return server


@pytest.fixture
def leader_of(server, tmp_path, monkeypatch):
    def make(jobs, namespaces=1):
        settings = leaders_settings(tmp_path)
        add_jobs(server, settings, jobs, namespaces)
        return CountedLeader(settings, monkeypatch)

    return make


def saved_runs(leader):
    records = PodRunDocuments.of(leader.settings).runs()
    return {record.run.owner_name for record in records if record.generation.has_snapshot}


@pytest.mark.parametrize("namespaces", [4, 200])
def test_a_round_makes_at_most_100_requests(leader_of, monkeypatch, namespaces):
    """With as many pages as for 5,000 jobs. tests/kubernetes/test_leader_load.py has that many."""
    jobs = 250
    page = kubernetes_api.PAGE * jobs // 5000
    monkeypatch.setattr(kubernetes_api, "PAGE", page)
    monkeypatch.setattr(objects, "PAGE", page)
    leader = leader_of(jobs, namespaces)
    requests = leader.round()
    assert requests.total() <= 100, requests
    assert (len(leader.fleet.view().jobs), leader.lines) == (jobs, [])


def test_a_pilot_reads_no_other_namespaces_jobs(leader_of):
    leader = leader_of(2)
    leader.round()
    requests = leader.round()
    assert requests["GET /apis/batch/v1/namespaces/team-0/jobs"] == 1
    assert requests["GET /apis/batch/v1/jobs"] == 1, "only the watch"


def test_a_list_of_the_whole_cluster_shows_only_labelled_namespaces(leader_of, server):
    leader = leader_of(6, 6)
    stranger = deepcopy(server.lists["pods"]["team-0", "job-0-0"])
    stranger["metadata"]["namespace"] = "other"
    server.put("pods", stranger)
    leader.round()
    assert {job.user for job in leader.fleet.view().jobs} == {f"team-{number}" for number in range(6)}


@pytest.mark.parametrize("status", [404, 410, 429])
def test_a_missing_page_ends_no_run(leader_of, server, monkeypatch, status):
    leader = leader_of(3)
    serve = server.serve

    def fail_later_pages(method, path, query, body):
        is_lost = path.endswith("/jobs") and "continue" in query
        return (status, {"kind": "Status"}) if is_lost else serve(method, path, query, body)

    monkeypatch.setattr(kubernetes_api, "PAGE", 2)
    monkeypatch.setattr(server, "serve", fail_later_pages)
    with pytest.raises(KubernetesApiError):
        leader.round()
    leader.fleet._settle()
    assert (leader.fleet.view(), len(saved_runs(leader))) == (None, 3)


def test_an_owner_that_the_look_lacks_is_asked_for_again(leader_of, server):
    leader = leader_of(2)
    jobs = server.lists["jobs"]
    server.lists["jobs"] = {}
    leader.fleet._look()
    server.lists["jobs"] = {key: job for key, job in jobs.items() if key != ("team-0", "job-1")}
    leader.fleet._settle()
    assert saved_runs(leader) == {"job-0"}


def test_runs_end_also_when_no_namespace_has_the_label(leader_of, server):
    leader = leader_of(2)
    server.lists["namespaces"].clear()
    del server.lists["jobs"]["team-0", "job-1"]
    leader.round()
    assert (leader.fleet.view(), saved_runs(leader)) == (None, {"job-0"})


@pytest.mark.parametrize("is_resumed_since", [False, True])
def test_an_unwrapped_pod_counts_only_against_the_present_record(leader_of, server, is_resumed_since):
    leader = leader_of(2)
    leader.fleet._look()
    pod = server.lists["pods"]["team-0", "job-1-0"]
    pod["metadata"]["creationTimestamp"] = "2100-01-01T00:00:00Z"
    del pod["metadata"]["labels"]["cw-snapshot/wrapped"], pod["spec"]["volumes"]
    documents = PodRunDocuments.of(leader.settings)
    for record in documents.runs() * is_resumed_since:
        documents.change_generation(
            "team-0", record.run.name, record.job, lambda old: replace(old, since=9e9)
        )
    leader.fleet._abandon()
    assert saved_runs(leader) == ({"job-0", "job-1"} if is_resumed_since else {"job-0"})


def test_every_job_gets_its_event_in_turn(leader_of, server):
    leader = leader_of(50)
    assert [leader.round()["POST events"] for _ in range(4)] == [20, 20, 10, 0]
    assert len({event["involvedObject"]["uid"] for event in server.lists["events"].values()}) == 50


def test_the_healer_has_its_pods_from_the_look(leader_of, server, monkeypatch):
    leader = leader_of(3)
    leader.round()
    server.lists["pods"].clear()
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
    monkeypatch.setenv("KUBERNETES_SERVICE_PORT", "1")
    healing = PodHealing(leader.settings, print)
    healing.listed_pod = leader.fleet.mover.first_pod
    jobs = healing.annotate(healable_jobs(leader.settings, {}))
    assert [(job.pod.node, job.pod.deleted) for job in jobs] == [("n0", False)] * 3


def test_a_changed_verdict_is_posted_before_the_first_ones_of_other_jobs(leader_of, server, monkeypatch):
    monkeypatch.setattr(fleet, "ClusterFile", Mock(load=lambda _: Mock(nodes=["n0", "n1"])))
    monkeypatch.setattr(fleet, "_EVENTS_IN_A_LOOK", 1)
    leader = leader_of(3)
    leader.fleet._look()
    server.lists["pods"]["team-0", "job-2-1"]["spec"]["nodeName"] = "no-agent"
    leader.fleet._look()
    server.lists["pods"]["team-0", "job-2-1"]["spec"]["nodeName"] = "n1"
    leader.fleet._look()
    events = [(event["involvedObject"]["name"], event["reason"]) for event in server.lists["events"].values()]
    assert events == [("job-0-0", "Protected"), ("job-2-0", "Unprotected"), ("job-2-0", "Protected")]
