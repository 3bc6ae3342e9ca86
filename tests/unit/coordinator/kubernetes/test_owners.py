"""What the driver makes of the pods of each owner in the table."""

from __future__ import annotations

from copy import deepcopy
from dataclasses import replace

import pytest

from cw_snapshot.coordinator.kubernetes.admission import affinity, wrapping
from cw_snapshot.coordinator.kubernetes.admission.runs import has_succeeded, is_over, member_of
from cw_snapshot.coordinator.kubernetes.driver.run_control import AskingPod
from cw_snapshot.coordinator.kubernetes.runner.endings import cause_of_end
from cw_snapshot.coordinator.kubernetes.runner.listing import runs_among
from cw_snapshot.coordinator.records.kubernetes.owners import OWNERS_BY_NAME, roles_of
from cw_snapshot.coordinator.records.names.parsing import parse_job_name
from tests.support.kubernetes.controllers import manifests
from tests.support.kubernetes.saved_run import time_text
from tests.support.kubernetes.table_api import TEMPLATE, evict
from tests.support.kubernetes.table_controllers import TableControllers
from tests.support.kubernetes.two_pod_run import run

__all__ = ["run"]  # fixtures


def submit(run, kind, size=2, restart_policy="", *, ignores_disruptions=False, **spec):
    """Its pods are `a`, `b` and so on, by their names."""
    objects = getattr(manifests, kind.lower())("llama", "team", TEMPLATE, size)
    objects[-1]["spec"] |= spec
    for role in roles_of(objects[-1], OWNERS_BY_NAME[kind].roles).values() if restart_policy else ():
        role["restartPolicy"] = restart_policy
    controllers = TableControllers(run.api, time_text(run.now), ignores_disruptions=ignores_disruptions)
    run.pods = dict(zip("abc", controllers.submit(*objects), strict=False))
    run.asking = {key: AskingPod("team", pod["metadata"]["name"]) for key, pod in run.pods.items()}
    run.job = run.api.objects[member_of(run.pods["a"], run.api.get).run.owner_path]
    return [member_of(pod, run.api.get) for pod in run.pods.values()]


def begin(run):
    assert {run.ask(name) for name in run.pods} == {"run"}
    run.agent_notes(state="adopted", has_snapshot=True)


def make_again(run, name, **labels):
    run.now += 10
    metadata = run.pods[name]["metadata"]
    metadata |= {"uid": f"uid-{run.now}", "creationTimestamp": time_text(run.now)}
    metadata["labels"] |= labels
    run.asking[name] = AskingPod("team", metadata["name"])


def stay(run, name):
    """Its job has ended, and it asks again from its old container."""
    asking = run.asking[name]
    run.asking[name] = replace(asking, attempt=replace(asking.attempt, has_run=True))


@pytest.mark.parametrize(
    ("kind", "has_snapshot", "is_same_job"),
    [("MPIJob", False, True), ("MPIJob", True, False), ("PyTorchJob", False, False)],
)
def test_a_launcher_that_fails_before_any_snapshot_joins_its_workers(run, kind, has_snapshot, is_same_job):
    submit(run, kind)
    begin(run)
    first_job = run.record.job
    run.agent_notes(state="ended", has_snapshot=has_snapshot)
    run.asking["a"] = AskingPod("team", run.asking["a"].name)
    assert run.ask("a") == "run"
    assert (run.record.generation.state, run.record.job == first_job) == ("starting", is_same_job)


@pytest.mark.parametrize("kind", OWNERS_BY_NAME)
def test_all_pods_are_wrapped_and_steered_and_are_one_run(run, kind):
    members = submit(run, kind, 3)
    assert all(map(wrapping.is_wrapped, run.pods.values()))
    assert [(member.rank, member.reason, member.no_retry) for member in members] == [
        (rank, None, None) for rank in range(3)
    ]
    (pod_run,) = {member.run for member in members}
    assert (pod_run.workload, pod_run.size) == (f"{kind}/llama", 3)
    entries = {affinity.key_of_run(pod_run): "token old"}
    for pod in map(deepcopy, run.pods.values()):
        del pod["spec"]["nodeName"]
        assert affinity.patch_for(pod, "team", lambda key: entries.get(key, ""))


def test_a_launcher_that_is_a_worker_too_is_still_rank_0(run):
    assert [member.rank for member in submit(run, "MPIJob", 3, runLauncherAsWorker=True)] == [0, 1, 2]


def test_no_pod_of_an_mpi_job_without_retries_is_protected_whichever_asks_first(run):
    submit(run, "MPIJob", runPolicy={"backoffLimit": 0})
    assert [run.ask("b"), run.ask("a")] == ["plain", "plain"]


def test_the_workers_that_an_mpi_job_leaves_behind_are_no_running_job(run):
    submit(run, "MPIJob")
    assert len(list(runs_among([run.pods["b"]], run.api.get))) == 1
    run.job["status"]["conditions"] = [{"type": "Succeeded", "status": "True"}]
    assert not list(runs_among([run.pods["b"]], run.api.get))


def test_a_failed_worker_that_stays_holds_up_the_others_only_for_resume_wait(run):
    submit(run, "MPIJob", restart_policy="Never")
    begin(run)
    run.pods["b"]["status"]["phase"] = "Failed"
    answers = [run.ask("a", after=30) for _ in range(25)]
    assert (answers[15], answers[-1]) == ("resume", "run")


@pytest.mark.parametrize(
    ("phase", "end"),
    [
        ("Restarting", ""),
        ("Aborted", ""),
        ("Completing", "success"),
        ("Terminated", "own-end"),
        ("Failed", "own-end"),
    ],
)
def test_a_volcano_job_ends_by_its_phase(run, phase, end):
    pod_run = submit(run, "VolcanoJob")[0].run
    run.job["status"] = {"state": {"phase": phase}, "conditions": [{"status": phase}]}
    assert (is_over(pod_run, run.api.get), has_succeeded(pod_run, run.api.get)) == (
        bool(end),
        end == "success",
    )
    assert (cause_of_end(pod_run, run.job) == "own-end") == (end == "own-end")


@pytest.mark.parametrize("text", ["vcjob/a", "job.batch.volcano.sh/a", "VolcanoJob/a"])
def test_a_volcano_job_is_not_taken_for_a_job(text):
    assert str(parse_job_name(text)) == "VolcanoJob/a"


@pytest.mark.parametrize(("replicas", "is_saved"), [(3, True), (2, False), (0, True)])
def test_a_stateful_set_is_saved_unless_it_goes_on_with_fewer_pods(run, replicas, is_saved):
    submit(run, "StatefulSet", 3)
    begin(run)
    run.job["spec"]["replicas"] = replicas
    evict(run.pods["c"], run.now)
    assert run.holds("c") == is_saved


def test_a_rolling_update_gets_no_old_program_into_a_snapshot(run):
    submit(run, "StatefulSet")
    begin(run)
    make_again(run, "b")
    assert run.ask("b") == "resume"
    make_again(run, "b", **{"controller-revision-hash": "new"})
    assert [run.ask("b"), run.ask("a")] == ["run", "plain"]
    make_again(run, "a", **{"controller-revision-hash": "new"})
    assert run.ask("a") == "run"
    assert run.asking["a"].job == run.asking["b"].job
    assert run.ask("b") == "run"


@pytest.mark.parametrize(
    ("kind", "restart_policy", "limit"),
    [("PyTorchJob", "Never", 6), ("JAXJob", "OnFailure", 0), ("XGBoostJob", "Never", 6)],
)
def test_without_retries_it_resumes_or_fails_with_a_status_that_ends_it(run, kind, restart_policy, limit):
    submit(run, kind, 2, restart_policy, ignores_disruptions=True, runPolicy={"backoffLimit": limit})
    assert "--require-proof" in run.pods["b"]["spec"]["containers"][0]["command"]
    begin(run)
    make_again(run, "b")
    stay(run, "a")
    assert [run.ask("b"), run.ask("a")] == ["resume", "resume"]
    run.agent_notes(failures=2)
    for name in "ba":
        order = run.control.start(run.asking[name], 0)
        assert (order.answer, order.is_refused) == ("over", True)


def test_only_a_rank_that_has_not_begun_or_was_suspended_may_start_in_a_new_pod(run):
    submit(run, "PyTorchJob", 2, "Never", ignores_disruptions=True)
    assert run.ask("a") == "run"
    make_again(run, "b")
    assert run.ask("b") == "run"
    make_again(run, "a")
    assert run.ask("a") == "over"
    run.job["status"]["startTime"] = "later"
    make_again(run, "a")
    assert run.ask("a") == "run"


def test_the_launcher_of_an_mpi_job_without_retries_resumes_or_fails(run):
    submit(run, "MPIJob", ignores_disruptions=True, runPolicy={"backoffLimit": 0})
    run.api.objects["/apis/batch/v1/namespaces/team/jobs/llama-launcher"]["status"]["active"] = 1
    begin(run)
    make_again(run, "b")
    stay(run, "a")
    assert [run.ask("b"), run.ask("a")] == ["resume", "resume"]
    run.agent_notes(failures=2)
    assert run.ask("a") == "over"
