"""Which owners would replace an evicted pod, and what becomes of the pods of the others."""

from __future__ import annotations

import pytest

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.kubernetes.admission import operator_retries, retries
from cw_snapshot.coordinator.kubernetes.driver.run_control import AskingPod, PodRunControl
from cw_snapshot.coordinator.records.kubernetes.documents import PodRunDocuments
from cw_snapshot.coordinator.records.kubernetes.owners import OWNERS_BY_NAME, VOLCANO_JOB
from tests.support.kubernetes.table_api import TableApi

POD = {
    "metadata": {"labels": {"jobset.sigs.k8s.io/replicatedjob-name": "workers"}},
    "spec": {"containers": [{"name": "proxy"}, {"name": "train"}], "initContainers": [{"name": "fetch"}]},
}
DISRUPTED = {"onPodConditions": [{"type": "DisruptionTarget"}]}


def job(limit, *rules, failed=0, **spec):
    spec |= {"backoffLimit": limit, "podFailurePolicy": {"rules": rules}}
    return {"spec": spec, "status": {"failed": failed}}


def on_exit(action, operator, *values, **more):
    return {"action": action, "onExitCodes": {"operator": operator, "values": values} | more}


def word(no_retry):
    if no_retry and no_retry.is_only_at_reboot:
        return "not at a reboot"
    if no_retry and no_retry.is_uncertain:
        return "unknown"
    return "replaced" if no_retry is None else "used up" if no_retry.is_used_up else "never"


@pytest.mark.parametrize(
    ("owner", "expected"),
    [
        ({"spec": {}}, "replaced"),
        (job(0), "never"),
        (job(2, failed=1), "replaced"),
        (job(2, failed=2), "used up"),
        (job(0, {"action": "Ignore", **DISRUPTED}), "not at a reboot"),
        (job(2, {"action": "Ignore", **DISRUPTED}, failed=2), "not at a reboot"),
        (job(0, on_exit("Ignore", "In", 143)), "not at a reboot"),
        (job(0, on_exit("Ignore", "In", 143, 255)), "replaced"),
        (job(0, on_exit("Ignore", "In", 42)), "never"),
        (job(6, on_exit("FailJob", "NotIn", 42)), "never"),
        (job(6, {"action": "Ignore", **DISRUPTED}, on_exit("FailJob", "NotIn", 42)), "not at a reboot"),
        (job(6, on_exit("FailJob", "NotIn", 0, containerName="fetch")), "replaced"),
        (job(0, on_exit("Ignore", "In", 143, 255, containerName="fetch")), "never"),
        (job(0, on_exit("Ignore", "In", 143, 255, containerName="train")), "replaced"),
        (job(0, on_exit("Ignore", "In", 143, 255, containerName="proxy")), "never"),
        (job(6, on_exit("FailJob", "In", 137, containerName="proxy")), "unknown"),
        (job(6, on_exit("FailJob", "In", 42, containerName="proxy")), "replaced"),
        (job(6, on_exit("FailJob", "In", 42, signal="TERM")), "unknown"),
        (job(6, on_exit("Ignore", "Above", 42)), "unknown"),
        (job(6, {"action": "Ignore", "onNodes": [], **DISRUPTED}), "unknown"),
        (
            job(6, {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget", "reason": "A"}]}),
            "unknown",
        ),
        (job(6, on_exit("Ignore", "In", 143, 255), {"action": "FailJob", "onNodes": []}), "replaced"),
        (job(2**31 - 1, backoffLimitPerIndex=0), "never"),
        (job(2**31 - 1, backoffLimitPerIndex=1, failed=5), "replaced"),
    ],
)
def test_a_job(owner, expected):
    assert word(retries.of_job(owner, POD, 1)) == expected


@pytest.mark.parametrize(
    ("limit", "restarts", "expected"),
    [(1, 0, "not at a reboot"), (6, 4, "replaced"), (6, 5, "not at a reboot")],
)
def test_a_job_whose_containers_are_restarted_in_place(limit, restarts, expected):
    pod = {
        "spec": {"restartPolicy": "OnFailure"},
        "status": {"containerStatuses": [{"restartCount": restarts}]},
    }
    assert word(retries.of_job(job(limit), POD | pod, 1)) == expected


@pytest.mark.parametrize(
    ("owner", "expected"),
    [
        (job(4), "replaced"),
        (job(3), "used up"),
        (job(6, failed=3), "used up"),
        (job(1, {"action": "Ignore", **DISRUPTED}), "replaced"),
    ],
)
def test_pods_that_are_evicted_together_need_a_retry_each(owner, expected):
    assert word(retries.of_job(owner, POD, 4)) == expected


@pytest.mark.parametrize(("terminating", "fails"), [(0, False), (3, False), (4, True)])
def test_an_eviction_for_which_the_retries_are_enough_does_not_fail_the_job(terminating, fails):
    owner = job(3, podReplacementPolicy="Failed")
    owner["status"]["terminating"] = terminating
    evicted = POD | {"status": {"conditions": [{"type": "DisruptionTarget", "status": "True"}]}}
    assert retries.of_job(owner, evicted, 4).is_happening == fails


@pytest.mark.parametrize(
    ("policy", "restarts", "expected"),
    [
        (None, 0, "never"),
        ({}, 0, "never"),
        ({"maxRestarts": 2}, 1, "replaced"),
        ({"maxRestarts": 2}, 2, "used up"),
        ({"rules": [{"action": "RestartJobSetAndIgnoreMaxRestarts"}]}, 9, "replaced"),
        (
            {"maxRestarts": 2, "rules": [{"action": "FailJobSet", "targetReplicatedJobs": ["workers"]}]},
            0,
            "never",
        ),
        (
            {"maxRestarts": 2, "rules": [{"action": "FailJobSet", "onJobFailureReasons": ["X"]}]},
            0,
            "replaced",
        ),
    ],
)
def test_a_job_set_may_make_up_for_its_jobs(policy, restarts, expected):
    job_set = {"spec": {"failurePolicy": policy}, "status": {"restartsCountTowardsMax": restarts}}
    assert word(retries.of_job_set(job_set, job(0), POD, 1)) == expected
    assert retries.of_job_set(job_set, job(1), POD, 1) is None
    ignoring = job(0, {"action": "Ignore", **DISRUPTED})
    at_reboot = "replaced" if expected == "replaced" else "not at a reboot"
    assert word(retries.of_job_set(job_set, ignoring, POD, 1)) == at_reboot


@pytest.mark.parametrize(
    ("rule", "expected"),
    [
        ({"onJobFailureMessagePatterns": ["exit code 42"]}, "replaced"),
        ({"onJobFailureMessagePatterns": [".*exit code (42|43).*", "^Job"]}, "replaced"),
        ({"onJobFailureMessagePatterns": [".*has condition .*Target.*index 1$"]}, "never"),
        (
            {"onJobFailureMessagePatterns": ["Target"], "onJobFailureReasons": ["DeadlineExceeded"]},
            "replaced",
        ),
        ({"onJobFailureMessagePatterns": ["Container train .* code 255"]}, "not at a reboot"),
        *(
            ({"onJobFailureMessagePatterns": [pattern]}, "unknown")
            for pattern in ("(.|.)*x", ".*.*.*.*.*x", "(.?){99}x", "[[:alpha:]]", "(?=Pod)", "(", "+")
        ),
        ({"onJobFailureMessagePatterns": ["x"] * 21}, "unknown"),
        ({"onNodes": ["a"]}, "unknown"),
        ({"action": "Hibernate"}, "unknown"),
    ],
)
def test_a_job_sets_rule_is_read_whole(rule, expected):
    job_set = {"spec": {"failurePolicy": {"maxRestarts": 5, "rules": [{"action": "FailJobSet"} | rule]}}}
    failing = job(0, on_exit("FailJob", "In", 42, 255), {"action": "FailJob", **DISRUPTED})
    no_retry = retries.of_job_set(job_set, failing, POD, 1)
    assert word(no_retry) == expected
    if expected == "unknown":  # it is saved all the same
        assert (no_retry.reason.code, retries.why_left_alone(no_retry, job_set)) == ("unknown-rule", None)


def test_the_restarts_of_single_jobs_count_for_their_job_set():
    status = {"restartsCountTowardsMax": 1, "replicatedJobsStatus": [{"jobRestartsCountTowardsMax": [0, 2]}]}
    job_set = {"spec": {"failurePolicy": {"maxRestarts": 3}}, "status": status}
    assert word(retries.of_job_set(job_set, job(0), POD, 1)) == "used up"


@pytest.mark.parametrize(
    ("kind", "restart_policy", "spec", "expected"),
    [
        ("PyTorchJob", "", {}, "replaced"),
        ("PyTorchJob", "ExitCode", {"runPolicy": {"backoffLimit": 1}}, "replaced"),
        ("PyTorchJob", "Never", {"runPolicy": {"backoffLimit": 6}}, "never"),
        ("PyTorchJob", "Always", {"runPolicy": {"backoffLimit": 0}}, "never"),
        ("PaddleJob", "", {}, "replaced"),
        ("JAXJob", "", {}, "never"),
        ("XGBoostJob", "OnFailure", {}, "never"),
        ("XGBoostJob", "ExitCode", {}, "replaced"),
        ("TFJob", "ExitCode", {}, "never"),
        ("TFJob", "OnFailure", {"enableDynamicWorker": True}, "replaced"),
        ("MPIJob", "OnFailure", {}, "replaced"),
        ("MPIJob", "", {}, "not at a reboot"),
    ],
)
def test_kubeflows_kinds(kind, restart_policy, spec, expected):
    row = OWNERS_BY_NAME[kind]
    roles = {"Worker": {"restartPolicy": restart_policy} if restart_policy else {}}
    assert (
        word(operator_retries.of_owner(row, {"spec": {row.roles.field: roles} | spec}, "worker")) == expected
    )


@pytest.mark.parametrize(
    ("of_task", "of_job", "restart_policy", "used", "expected"),
    [
        ([], [], "OnFailure", 9, "replaced"),
        ([], [], "Never", 0, "not at a reboot"),
        ([], [{"events": ["PodFailed"], "action": "RestartJob"}], "Never", 1, "replaced"),
        ([], [{"event": "PodEvicted", "action": "RestartJob"}], "OnFailure", 2, "used up"),
        ([], [{"event": "PodEvicted", "action": "RestartPod"}], "OnFailure", 1, "used up"),
        ([], [{"event": "*", "action": "TerminateJob"}], "OnFailure", 0, "never"),
        ([], [{"exitCode": 143, "action": "AbortJob"}], "OnFailure", 0, "never"),
        ([], [{"exitCode": 3, "action": "AbortJob"}], "OnFailure", 0, "replaced"),
        (
            [{"event": "*", "action": "RestartJob"}],
            [{"event": "*", "action": "AbortJob"}],
            "Never",
            0,
            "replaced",
        ),
        ([{"event": "PodEvicted", "action": "AbortJob", "timeout": "10m"}], [], "OnFailure", 0, "unknown"),
        ([{"event": "PodEvicted", "action": "RestartJob", "onNodes": []}], [], "OnFailure", 0, "unknown"),
    ],
)
def test_a_volcano_job(of_task, of_job, restart_policy, used, expected):
    template = {"spec": {"restartPolicy": restart_policy}}
    task = {"name": "worker", "replicas": 2, "policies": of_task, "template": template}
    owner = {"spec": {"tasks": [task], "policies": of_job}, "status": {"retryCount": used}}
    assert word(operator_retries.of_owner(VOLCANO_JOB, owner, "worker")) == expected


@pytest.mark.parametrize(
    ("limit", "labels", "answer"),
    [(0, {}, "plain"), (1, {}, "run"), (0, {"kueue.x-k8s.io/queue-name": "team"}, "run")],
)
def test_only_a_run_that_nothing_would_ever_resume_is_left_alone(tmp_path, limit, labels, answer):
    api = TableApi()
    api.install()
    owner = api.job(1, backoffLimit=limit)
    owner["metadata"]["labels"] = labels
    owner["status"] = {"failed": limit}
    api.pod("pod", owner)
    control = PodRunControl(api, PodRunDocuments.of(Settings(tmp_path)), "ours")
    assert control.start(AskingPod("team", "pod"), 0).answer == answer
