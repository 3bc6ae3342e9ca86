"""Policies for jobs in pods."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from cw_snapshot.coordinator.policy.config.model import JobSelector, PolicyDocument
from cw_snapshot.coordinator.policy.config.rules import RunningJob, assign_rules, selects
from cw_snapshot.coordinator.policy.jobs.pods import PodTracker
from cw_snapshot.coordinator.policy.runner import PolicyRunner
from cw_snapshot.coordinator.protocol.kubernetes_api import KubernetesApi
from cw_snapshot.coordinator.schedulers.kubernetes.pods import PodInfo
from tests.support.coordinator.runner import World

JOB = RunningJob("nlp.llama", 0, 0.0, {"kubernetes.pod": "llama-x"}, namespace="nlp")
PATH = "/api/v1/namespaces/nlp/pods/llama-x"


def pod() -> Any:
    labels = {"team": "speech", "jobset.sigs.k8s.io/jobset-name": "big"}
    return {
        "metadata": {"labels": labels, "ownerReferences": [{"kind": "Job", "name": "big-0"}]},
        "spec": {"nodeName": "n1", "tolerations": [{"key": "nvidia.com/gpu", "operator": "Exists"}]},
    }


@pytest.mark.parametrize(
    ("fields", "selected"),
    [
        ({}, True),
        ({"namespace": ["vision", "n?p"], "pod_labels": {"team": "sp*"}, "pod_owner": "JobSet/big"}, True),
        ({"pod_owner": ["Job/big-*"]}, True),
        ({"namespace": "vision"}, False),
        ({"pod_labels": {"tier": "*"}}, False),
        ({"pod_owner": "Job/big"}, False),
    ],
)
def test_selectors(fields: dict[str, Any], selected: bool) -> None:
    selector = JobSelector(scheduler="kubernetes", **fields)
    assert selects(selector, replace(JOB, pod=PodInfo.from_json(pod()))) is selected
    assert selects(selector, replace(JOB, namespace="")) is False


def test_selectors_that_could_never_match_are_refused() -> None:
    with pytest.raises(ValueError, match="need `scheduler: kubernetes`"):
        JobSelector(scheduler="slurm", namespace="nlp")
    with pytest.raises(ValueError, match="KIND/NAME"):
        JobSelector(scheduler="kubernetes", pod_owner="llama")


def test_an_unknown_pod_does_not_fall_to_a_later_policy() -> None:
    precious = {"name": "precious", "selector": {"scheduler": "kubernetes", "pod_labels": {"keep": "*"}}}
    rest = {"name": "rest", "selector": {"job_id": "*"}}
    document = PolicyDocument.model_validate({"version": 1, "policies": [precious, rest]})
    assert not assign_rules(document, [JOB])
    assert assign_rules(document, [replace(JOB, pod=PodInfo("n1"))])[JOB.id].policy == "rest"


def test_notices(api: KubernetesApi, answers: dict[str, Any]) -> None:
    facts, spread = PodTracker(lambda: api), replace(JOB, hosts=("n1", "n2"))

    def notices() -> list[frozenset[str]]:
        return [job.notices for job in facts.annotate([JOB, spread], pytest.fail)]

    answers |= {PATH: pod(), "/api/v1/nodes": {"items": [{"metadata": {"name": "n2"}}]}}
    assert notices() == [set(), {"on_drain"}]
    answers[PATH]["spec"]["tolerations"].append({"operator": "Exists"})
    assert notices() == [set(), set()]
    answers[PATH] = 404
    assert notices()[0] == {"on_eviction"}
    answers[PATH] = pod()
    answers[PATH]["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z"
    assert notices() == [{"on_eviction"}, {"on_eviction", "on_drain"}]


@pytest.mark.parametrize(
    ("taint", "tolerated", "drains"),
    [
        ("karpenter.sh/disrupted", "node.kubernetes.io/unschedulable", True),
        ("karpenter.sh/disruption", "nvidia.com/gpu", True),
        ("ToBeDeletedByClusterAutoscaler", "karpenter.sh/disrupted", True),
        ("karpenter.sh/disrupted", "karpenter.sh/disrupted", False),
        ("karpenter.sh/disrupted", "", False),
        ("DeletionCandidateOfClusterAutoscaler", "nvidia.com/gpu", False),
    ],
)
def test_an_autoscaler_drains_without_a_cordon(
    api: KubernetesApi, answers: dict[str, Any], taint: str, tolerated: str, drains: bool
) -> None:
    facts, spread = PodTracker(lambda: api), replace(JOB, hosts=("n1", "n2"))
    answers |= {PATH: pod(), "/api/v1/nodes/n1": {"spec": {}}}
    answers[PATH]["spec"]["tolerations"] = [{"key": tolerated, "operator": "Exists"}]
    answers["/api/v1/nodes/n2"] = {"spec": {"taints": [{"key": taint, "effect": "NoSchedule"}]}}
    assert [bool(job.notices) for job in facts.annotate([JOB, spread], pytest.fail)] == [False, drains]
    answers["/api/v1/nodes/n2"] = {"spec": {}}
    assert not facts.annotate([spread], pytest.fail)[0].notices


def test_the_nodes_of_a_large_job_are_read_in_turns() -> None:
    job, asked = replace(JOB, hosts=tuple(f"n{number}" for number in range(2048))), list[str]()

    def get(path: str, parse: Any, **_: str) -> Any:
        asked.append(path)
        taints = [{"key": "karpenter.sh/disrupted"}] * path.endswith("/n1500")
        return parse(pod() if path == PATH else {"items": [], "spec": {"taints": taints}})

    facts = PodTracker(lambda: Mock(get=get))
    notices = [bool(facts.annotate([job], pytest.fail)[0].notices) for _ in range(64)]
    assert len(asked) == 64 * 2 + 2048 == 63 * 2 + len(set(asked))
    assert notices == sorted(notices) and notices[-1], "it is remembered until that node's next turn"


def test_an_unreadable_node_hides_no_other_nodes_drain(api: KubernetesApi, answers: dict[str, Any]) -> None:
    drained = {"spec": {"taints": [{"key": "karpenter.sh/disrupted"}]}}
    answers |= {PATH: pod(), "/api/v1/nodes/n1": 500, "/api/v1/nodes/n2": drained}
    tracker = PodTracker(lambda: api)
    job = replace(JOB, hosts=("n1", "n2"))
    tracker.annotate([job], print)
    assert tracker.annotate([job], print)[0].notices == {"on_drain"}


def test_the_last_answers_apply_while_the_server_is_away(api: KubernetesApi, answers: dict[str, Any]) -> None:
    facts, told = PodTracker(lambda: api), list[str]()
    answers[PATH] = pod()
    before = facts.annotate([JOB], told.append)
    answers[PATH] = 503
    assert facts.annotate([JOB], told.append) == before != [JOB]
    assert ["503 Service" in line for line in told] == [True]


def test_other_jobs_need_no_server() -> None:
    jobs = [replace(JOB, namespace="")]
    assert PodTracker(pytest.fail).annotate(jobs, pytest.fail) == jobs


def test_the_runner_takes_a_job_once_for_a_notice(tmp_path: Path) -> None:
    drained = replace(JOB, notices=frozenset({"on_drain"}))
    world = World(tmp_path, [drained, replace(JOB, id="other", notices=frozenset({"on_eviction"}))])
    policy = "{name: pods, selector: {scheduler: kubernetes}, triggers: [on_drain]}"
    world.file.write_text(f"version: 1\npolicies: [{policy}]")

    async def test(_: PolicyRunner) -> None:
        await world.until(lambda: world.begun and world.looks > 3)
        assert world.begun == [(JOB.id, "notice")]
        world.jobs = [replace(drained, incarnation=1)]
        await world.until(lambda: len(world.begun) == 2)

    world.run(test)


@pytest.mark.parametrize("answer", [403, b"[]"])
def test_a_pod_that_cannot_be_read_hides_no_others_eviction(
    api: KubernetesApi, answers: dict[str, Any], answer: Any
) -> None:
    odd, told = replace(JOB, id="odd.llama", namespace="odd"), list[str]()
    answers |= {PATH.replace("nlp", "odd"): answer, PATH: pod()}
    answers[PATH]["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z"
    assert PodTracker(lambda: api).annotate([odd, JOB], told.append)[1].notices == {"on_eviction"}
    assert ["/odd/" in line for line in told] == [True]
