"""The policy, the reasons and the expiry of unchanged jobs in Kubernetes."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.kubernetes.admission.runs import member_of
from cw_snapshot.coordinator.kubernetes.runner import expiry, fleet
from cw_snapshot.coordinator.kubernetes.runner.endings import RunCloser
from cw_snapshot.coordinator.kubernetes.runner.listing import KubernetesFacts, runs_among
from cw_snapshot.coordinator.kubernetes.runner.selection import record_by_policy
from cw_snapshot.coordinator.kubernetes.runner.view import view_of_pods
from cw_snapshot.coordinator.policy.config.model import KEPT
from cw_snapshot.coordinator.policy.config.parser import parse_policy, read_policy
from cw_snapshot.coordinator.policy.config.rules import RunningJob, assign_rules
from cw_snapshot.coordinator.protocol.lifecycle.notice import SaveCost
from cw_snapshot.coordinator.protocol.messages.records import RUN_LABEL
from cw_snapshot.coordinator.records.kubernetes.documents import PodRunDocuments
from cw_snapshot.coordinator.records.kubernetes.run_record import (
    PodCensus,
    PodJobTakes,
    PodRunRecord,
    RunGeneration,
)
from cw_snapshot.coordinator.records.unprotected import CANNOT_RESTORE, UnprotectedReason
from cw_snapshot.coordinator.slurm.runner.publishing import fleet_of
from cw_snapshot.storage.backends.urls import open_backend
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.format.commit import SnapshotRef
from tests.support.kubernetes.table_api import DEFAULT_POLICY, TableApi

PROJECT = Path(__file__).parents[4]
NOW = 1e9
SAVED = RunGeneration(state="adopted", has_snapshot=True)
JOBS = [
    RunningJob("wrapped", 0, 0, {RUN_LABEL: "a"}, namespace="team"),
    RunningJob("own", 0, 0, namespace="team"),
]


def test_the_default_policy_is_slurms_and_leaves_other_pods_theirs():
    (slurm,) = read_policy(PROJECT / "deploy/slurm-policy.yaml").policies
    rules = assign_rules(read_policy(DEFAULT_POLICY), JOBS)
    assert (rules["wrapped"].schedule, rules["wrapped"].retention) == (slurm.schedule, slurm.retention)
    assert rules["wrapped"].max_pause == slurm.max_pause
    assert rules["own"].policy == "pods"


@pytest.mark.parametrize(
    ("fields", "code"),
    [
        ("resume_wait: 1h, after: stop", None),
        ("unchanged_jobs: observe", "observed"),
        ("unchanged_jobs: ignore", "not-selected"),
    ],
)
def test_the_driver_and_the_runner_read_a_policy_alike(fields, code):
    common = "selector: {scheduler: kubernetes}, schedule: {every: 1h}"
    document = parse_policy(
        f"version: 1\npolicies: [{{name: a, {common}, {fields}}}, {{name: b, {common}}}]", Path()
    )
    api = TableApi()
    pod = api.pod("a", api.job(1))
    reason = record_by_policy(member_of(pod, api.get).run, pod, document, None).reason
    rules = assign_rules(document, JOBS)
    assert (reason and reason.code) == code
    assert list(rules) == (["own"] if code else ["wrapped", "own"])
    assert code or not rules["wrapped"].stop
    assert fleet_of(document, "", {}).rules == []


@pytest.mark.parametrize(
    ("code", "generation", "takes", "agents"),
    [
        ("", {}, {}, "n0 n1"),
        ("no-agent", {}, {}, "n0"),
        ("too-young", {"has_snapshot": False}, {}, "n0 n1"),
        ("takes-fail", {}, {"failure": "no room"}, "n0 n1"),
        ("overdue", {}, {"stale_at": NOW - 1}, "n0 n1"),
        ("not-restorable", {}, {"refusal": "a file is gone"}, "n0 n1"),
        ("changing-files", {}, {"changing_file": "/data/rows.csv"}, "n0 n1"),
        ("edited", {"variables": {"a": "1"}, "newest_variables": {"a": "2"}}, {}, "n0 n1"),
        ("no-runner", {}, {"at": 0}, "n0 n1"),
        ("not-adopted", {"state": "starting"}, {}, "n0 n1"),
        ("resuming", {"census": PodCensus(NOW)}, {}, "n0 n1"),
        ("", {"census": PodCensus(NOW - 1), "since": NOW}, {}, "n0 n1"),
        ("needs-proof", {"census": PodCensus(NOW, overdue_node="n2")}, {}, "n0 n1"),
    ],
)
def test_each_running_job_is_counted_once(code, generation, takes, agents):
    api = TableApi()
    pods = [api.pod(f"rank-{rank}", api.job(2), rank) for rank in range(2)]
    pods += [api.pod(name, api.add("ray.io/v1", "RayCluster", "ray", {})) for name in ("head", "worker")]
    pods.append(api.pod("web", api.add("apps/v1", "ReplicaSet", "web", {})))
    record = PodRunRecord(member_of(pods[0], api.get).run, generation=replace(SAVED, **generation))
    published = replace(PodJobTakes(record.job, "team", "rank-0", False, "", NOW), **takes)
    facts = KubernetesFacts(list(runs_among(pods, api.get)), [record], [published], [])
    view = view_of_pods(facts, set(agents.split()), NOW)
    assert {job.id: job.code for job in view.jobs} == {"Job/llama": code, "RayCluster/ray": "other-owner"}
    assert view.headline == f"{0 if code else 1} of 2 running jobs are protected"


def test_a_run_whose_next_pods_would_run_something_else_is_not_protected():
    api = TableApi()
    job = api.job(1)
    facts = facts_of(api, job)
    assert [listed.code for listed in view_of_pods(facts, {"n0"}, NOW).jobs] == [""]
    job["spec"]["template"] = {"spec": {"containers": [{"name": "main", "image": "newer"}]}}
    edited = replace(facts, runs=facts_of(api, job).runs)
    assert [listed.code for listed in view_of_pods(edited, {"n0"}, NOW).jobs] == ["edited"]


def facts_of(api, job, **takes):
    pod = api.pod("rank-0", job)
    record = PodRunRecord(member_of(pod, api.get).run, generation=SAVED)
    published = PodJobTakes(record.job, "team", "rank-0", True, "", NOW, **takes)
    return KubernetesFacts(list(runs_among([pod], api.get)), [record], [published], [])


def test_a_job_is_protected_until_its_last_retry_is_used():
    api = TableApi()
    job = api.job(1, backoffLimit=1)
    assert view_of_pods(facts_of(api, job), {"n0"}, NOW).jobs[0].code == ""
    job["status"] = {"failed": 1}
    (judged,) = view_of_pods(facts_of(api, job), {"n0"}, NOW).jobs
    assert (judged.code, judged.evidence) == ("no-retries", "its backoffLimit of 1 is used up")


def test_a_job_that_only_a_reboot_would_end_is_not_protected_but_saved():
    api = TableApi()
    rule = {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget"}]}
    job = api.job(1, backoffLimit=0, podFailurePolicy={"rules": [rule]})
    (judged,) = view_of_pods(facts_of(api, job), {"n0"}, NOW).jobs
    assert (judged.code, judged.evidence) == ("no-retry-at-reboot", "backoffLimit is 0")
    assert judged.saved_at_notice is not False


def test_only_the_fault_of_its_own_node_counts_against_a_job():
    api = TableApi()
    facts = facts_of(api, api.job(1))
    for node, code in (("n0", CANNOT_RESTORE), ("n1", "")):
        faulty = replace(facts, node_faults={node: UnprotectedReason(CANNOT_RESTORE, "no")})
        assert view_of_pods(faulty, {"n0"}, NOW).jobs[0].code == code


def test_the_newest_event_is_the_verdict(tmp_path, monkeypatch):
    api = TableApi()
    job = api.job(1)
    runner = fleet.KubernetesFleet(api, Settings(tmp_path), lambda: True, print)
    runner.settings = mock.Mock()
    monkeypatch.setattr(fleet, "open_store", lambda _: None)
    monkeypatch.setattr(fleet, "labelled_namespaces", lambda _: {"team": "true"})
    monkeypatch.setattr(fleet.ClusterFile, "load", lambda _: mock.Mock(nodes=["n0"]))
    monkeypatch.setattr(fleet.runtime, "time", lambda: NOW)
    for takes in ({}, {}, {"stale_at": 1}, {}, {"cost": SaveCost(400)}):
        monkeypatch.setattr(fleet, "read_kubernetes", lambda *_, takes=takes: facts_of(api, job, **takes))
        runner._look()
    assert [(event["reason"], event["type"]) for event in api.events] == [
        ("Protected", "Normal"),
        ("Unprotected", "Warning"),
        ("Protected", "Normal"),
        ("ShortGrace", "Warning"),
    ]
    assert "name" not in api.events[2]["metadata"], "Kubernetes would refuse the first one's name"
    assert "a grace time of 300 s, and needs 410 s" in api.events[3]["message"]


def test_snapshots_expire_a_week_after_the_run_unless_pinned(tmp_path, monkeypatch):
    api = TableApi()
    job = api.job(1, suspend=True)
    record = PodRunRecord(member_of(api.pod("a", job), api.get).run, generation=SAVED)
    documents = PodRunDocuments.of(Settings(tmp_path))
    documents.change("team", record.run.name, lambda _: record)
    (tmp_path / "empty").mkdir()
    is_pinned = iter([True, False])

    def delete(_repository, job, owner, *_):
        yield job, owner
        return next(is_pinned)

    def expired(weeks):
        now = NOW + weeks * KEPT.total_seconds()
        for stored in documents.runs():
            RunCloser(api, documents, lambda: Repository.init(open_backend(tmp_path / "empty"))).close(
                stored, now
            )
        return list(expiry.expire_runs(documents, object, now))

    monkeypatch.setattr(expiry, "delete_unpinned", delete)
    assert expired(0) == expired(9) == []
    api.remove(job)
    assert expired(10) == expired(10.9) == []
    assert expired(11.1) == expired(12) == [(record.job, "kubernetes:team")]
    assert documents.runs() == []


def test_an_expired_snapshot_leaves_an_audit_line(tmp_path, monkeypatch):
    def expire_runs(documents, get_repository, *_):
        with get_repository().deleting(SnapshotRef("team.job", "20260102T000000Z-00000000")):
            return []

    monkeypatch.setattr(fleet, "open_repository", lambda _: Repository.init(open_backend(tmp_path)))
    monkeypatch.setattr(fleet, "labelled_namespaces", lambda _: {"team"})
    monkeypatch.setattr(fleet, "expire_runs", expire_runs)
    settings = Settings(state_dir=tmp_path, audit_file=tmp_path / "audit")
    fleet.KubernetesFleet._expire(mock.Mock(settings=settings))
    assert "team.job" in settings.audit_file.read_text()
