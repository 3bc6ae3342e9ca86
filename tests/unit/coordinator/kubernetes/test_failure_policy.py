"""Which Jobs get a failure policy that ignores disruptions."""

from __future__ import annotations

from copy import deepcopy

import pytest

from cw_snapshot.coordinator.kubernetes.admission import failure_policy, operator_retries, retries, wrapping
from cw_snapshot.coordinator.records.kubernetes.owners import owner_kind_of, roles_of
from tests.support.kubernetes import table_controllers
from tests.support.kubernetes.random_pods import random_workload_with_roles
from tests.support.kubernetes.table_api import TEMPLATE, TableApi, apply_patch

NEVER = {"spec": TEMPLATE["spec"] | {"restartPolicy": "Never"}}


def admitted(job, *, is_new=True):
    changed = deepcopy(job)
    apply_patch(changed, failure_policy.patch_for(job, is_new=is_new))
    return changed


@pytest.mark.parametrize(
    ("limits", "mark"),
    [
        ({"backoffLimit": 0}, "no-retries"),
        ({"backoffLimit": 1}, "has-retries"),
        ({"backoffLimit": 2**31 - 1, "backoffLimitPerIndex": 0}, "no-retries"),
    ],
)
def test_an_eviction_then_costs_no_retry_and_the_pods_spec_stays(limits, mark):
    table = TableApi()
    job = table.job(2, template=NEVER, **limits)
    pod = table.pod("pod", job)
    assert retries.of_job(job, pod, 2)
    changed = admitted(job)
    no_retry = retries.of_job(changed, pod, 2)
    assert no_retry.is_only_at_reboot if mark == "no-retries" else no_retry is None
    assert changed["spec"]["template"]["spec"] == NEVER["spec"]
    annotations = changed["spec"]["template"]["metadata"]["annotations"]
    assert annotations == {wrapping.ADDED_POLICY: mark}
    command = table.pod("next", changed, annotations=annotations)["spec"]["containers"][0]["command"]
    assert ("--require-proof" in command) == (mark == "no-retries")


@pytest.mark.parametrize(
    "spec",
    [
        {"template": {"spec": TEMPLATE["spec"] | {"restartPolicy": "OnFailure"}}},
        {"template": NEVER | {"metadata": {"labels": {"cw-snapshot/protect": "false"}}}},
        {"template": {"spec": NEVER["spec"] | {"hostPID": True}}},
        {"podFailurePolicy": {"rules": []}},
        {"completionMode": "NonIndexed"},
    ],
)
def test_a_job_that_has_decided_or_that_we_will_not_protect_is_left_alone(spec):
    job = TableApi().job(2, **{"template": NEVER} | spec)
    assert admitted(job) == job


@pytest.mark.parametrize(
    ("spec", "actions", "mark"),
    [
        ({}, ["FailJob"], "fails-if-refused"),
        ({"backoffLimitPerIndex": 2}, ["FailIndex"], "fails-if-refused"),
        ({"podFailurePolicy": {"rules": [{"action": "Ignore"}]}}, ["Ignore", "FailJob"], ""),
        ({"podFailurePolicy": {"rules": [{"action": "Ignore"}] * 20}}, ["Ignore"] * 20, ""),
        ({"template": {"spec": TEMPLATE["spec"] | {"restartPolicy": "OnFailure"}}}, [], ""),
    ],
)
def test_a_job_that_must_resume_fails_with_its_first_refused_pod(spec, actions, mark):
    job = TableApi().job(2, **{"template": NEVER} | spec)
    assert table_controllers.admitted(job) == job
    job["metadata"]["annotations"] = {"cw-snapshot/from": "Job/old"}
    changed = table_controllers.admitted(job)["spec"]
    rules = changed.get("podFailurePolicy", {}).get("rules", [])
    assert [rule["action"] for rule in rules] == actions
    assert wrapping.added_policy_of(changed["template"]) == mark
    if mark:
        assert rules[-1]["onExitCodes"] == {"containerName": "main", "operator": "In", "values": [3]}
        assert changed["podReplacementPolicy"] == "Failed"


def test_a_job_whose_first_restart_would_fail_it_gets_never_and_keeps_that():
    job = TableApi().job(1, template={"spec": NEVER["spec"] | {"restartPolicy": "OnFailure"}}, backoffLimit=0)
    changed = admitted(job)
    assert changed == admitted(TableApi().job(1, template=NEVER, backoffLimit=0)) != job
    applied_again = deepcopy(changed)
    applied_again["spec"]["template"]["spec"]["restartPolicy"] = "OnFailure"
    assert admitted(applied_again, is_new=False) == changed


def test_kubeflows_roles_without_retries_are_marked_and_then_outlive_an_eviction():
    changed_kinds = set()
    for seed in range(300):
        workload = random_workload_with_roles(seed)
        kind = owner_kind_of(workload)
        changed = admitted(workload)
        assert admitted(workload, is_new=False) == workload
        assert admitted(changed, is_new=False) == changed
        if changed == workload:
            continue
        changed_kinds.add(kind.name)
        assert operator_retries.of_owner(kind, workload, "launcher")
        # An XGBoostJob's role with `OnFailure` has retries, and stays as it is.
        assert kind.name == "XGBoostJob" or not operator_retries.of_owner(kind, changed, "launcher")
        for name, role in roles_of(changed, kind.roles).items():
            is_marked = wrapping.ADDED_POLICY in wrapping.annotations_of(role["template"])
            assert is_marked or role == roles_of(workload, kind.roles)[name]
    assert changed_kinds == {"PyTorchJob", "PaddleJob", "JAXJob", "XGBoostJob", "MPIJob"}


def test_the_job_of_a_launcher_is_left_alone():
    table = TableApi()
    job = table.job(1, owner=table.add("ray.io/v1", "RayJob", "ray", {}), template=NEVER)
    assert admitted(job) == job


def test_an_update_adds_no_policy_but_keeps_an_added_one_valid():
    job = TableApi().job(1, template=NEVER, podReplacementPolicy="TerminatingOrFailed")
    assert admitted(job, is_new=False) == job
    applied_again = admitted(job)
    applied_again["spec"]["podReplacementPolicy"] = "TerminatingOrFailed"
    assert admitted(applied_again, is_new=False) == admitted(job)
