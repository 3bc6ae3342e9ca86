"""The order of the driver's decisions, on a clock that the tests move."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cw_snapshot.coordinator.kubernetes.driver.run_control import AskingPod
from cw_snapshot.coordinator.kubernetes.driver.service import parse_question
from cw_snapshot.coordinator.kubernetes.runner.expiry import abandon_overtaken
from cw_snapshot.coordinator.standby.unchanged.run_notes import after_other_version
from cw_snapshot.errors import CwError
from tests.support.kubernetes.table_api import DEFAULT_POLICY, TEMPLATE, evict
from tests.support.kubernetes.two_pod_run import run

__all__ = ["run"]  # fixtures

WITH_GPUS = {"spec": {"containers": [{"name": "a", "resources": {"limits": {"nvidia.com/gpu": "8"}}}]}}


def test_a_successor_that_comes_before_the_first_save_waits_for_it(run):
    run.begin()
    evict(run.pods["b"], run.now)
    run.create("c", 1)
    assert run.ask("c") == "resume"
    assert run.holds("b")
    run.agent_notes(eviction="saving", save=None)  # as release c2abaf65 has stored it
    assert run.ask("c", after=200) == "resume"
    run.agent_notes(eviction="unsaved", save=None)
    assert not run.holds("b")
    assert run.ask("c") == "run"
    assert not run.api.events, "no saved work was given up"


@pytest.mark.parametrize(("after", "answer"), [(0.1, "resume"), (0.01, "wait")])
def test_a_new_pod_gets_a_census_of_its_own_at_a_bounded_rate(run, after, answer):
    run.begin(has_snapshot=True)
    run.replace_b()
    assert run.ask("a") == "resume"
    assert run.ask("c", after=after) == answer


def test_a_signal_is_not_held_for_an_absent_agent_or_a_deleted_job(run):
    run.begin(has_snapshot=True)
    assert run.stop("b", has_handler=True).save.is_open
    run.now += 31
    assert not run.holds("b")
    run.agent_notes(eviction="", save=None)
    run.api.remove(run.job)
    assert not run.holds("a")
    assert run.ask("a") == "over"


@pytest.mark.parametrize("delay", ["no node", "silent node", "restore", "back-off"])
def test_only_the_wait_for_our_own_parts_is_limited(run, delay):
    run.begin(has_snapshot=True)
    old = run.record.job
    run.create("c", 1)
    if delay == "silent node":
        evict(run.pods["b"], run.now)
    else:
        run.api.remove(run.pods["b"])
    run.pods["c"]["status"]["phase"] = "Pending" if delay == "no node" else "Running"
    if delay == "back-off":
        run.pods["c"]["status"]["containerStatuses"] = [{"name": "main", "state": {"waiting": {}}}]
    for _ in range(30):
        run.agent_notes(restoring_at=run.now if delay == "restore" else 0)
        assert run.ask("a", after=50) == "resume"
    run.replace_b()
    assert [run.ask("a", after=50) for _ in range(11)] == ["resume"] * 11
    assert run.ask("a", after=700) == "resume", "the API server was away"
    assert [run.ask("a", after=50) for _ in range(13)] == ["resume"] * 12 + ["run"]
    assert run.ask("c") == "run"
    assert run.asking["a"].job == run.asking["c"].job != old
    assert list(run.record.abandoned) == [old]
    assert [event["reason"] for event in run.api.events] == ["StartedAnew"]


def test_an_hour_of_refusals_by_other_versions_is_excused(run):
    run.begin(has_snapshot=True)
    run.replace_b()
    began = run.now
    while run.ask("a", after=50) == "resume":
        refused = partial(after_other_version, why="n2 runs 0.3.0", now=run.now)
        run.documents.change_generation("team", run.record.run.name, run.record.job, refused)
        assert run.now - began < 5000
    assert run.now - began == pytest.approx(3600 + run.record.resume_wait, abs=150)
    assert "n2 runs 0.3.0" in run.record.generation.why_anew


@pytest.mark.parametrize(("evicted", "answer"), [(False, "run"), (True, "resume")])
def test_a_failure_is_the_jobs_own_unless_a_peer_was_evicted(run, evicted, answer):
    run.begin(has_snapshot=True, eviction="unsaved" if evicted else "")
    run.control.note_end(run.asking["b"])
    run.replace_b()
    assert run.ask("c") == answer


@pytest.mark.parametrize(
    ("reason", "status", "answer"),
    [("Error", 1, "run"), ("Unknown", 255, "resume"), ("Error", 255, "resume"), ("Error", 143, "resume")],
)
def test_the_kubelet_tells_a_crash_from_a_reboot_if_the_pod_could_not(run, reason, status, answer):
    run.job = run.api.job(1)
    run.create("a", 0)
    run.ask("a")
    run.agent_notes(state="adopted", has_snapshot=True)
    end = {"terminated": {"reason": reason, "exitCode": status, "finishedAt": "2030-01-01T00:00:00Z"}}
    run.pods["a"]["status"]["containerStatuses"] = [{"name": "main", "lastState": end}]
    assert run.ask("a") == answer


@pytest.mark.parametrize(("read_only", "answer"), [(False, "plain"), (True, "run")])
def test_no_restore_replaces_the_files_of_a_sidecar(run, read_only, answer):
    spec = {
        "containers": [{"name": "main", "volumeMounts": [{"name": "work"}]}],
        "initContainers": [
            {"restartPolicy": "Always", "volumeMounts": [{"name": "work", "readOnly": read_only}]}
        ],
        "volumes": [{"name": "work", "emptyDir": {}}],
    }
    run.job = run.api.job(1, template={"spec": spec})
    run.create("a", 0)
    assert run.ask("a") == answer


def test_a_job_that_its_pre_stop_hook_ends_keeps_its_snapshot(run):
    run.begin(has_snapshot=True)
    evict(run.pods["b"], run.now)
    run.control.note_end(run.asking["b"])
    run.replace_b()
    assert run.ask("c") == "resume"


def test_an_init_container_that_waits_for_a_rank_does_not_wait_for_ever(run):
    run.begin(has_snapshot=True)
    run.replace_b()
    since = datetime.fromtimestamp(run.now, UTC).isoformat()
    run.pods["c"]["status"] = {
        "phase": "Pending",
        "startTime": since,
        "initContainerStatuses": [{"containerID": "1"}],
    }
    assert [run.ask("a", after=60) for _ in range(41)] == ["resume"] * 40 + ["run"]


def test_restores_that_fail_in_a_rolling_drain_do_not_count(run):
    run.begin(has_snapshot=True, failures=2)
    evict(run.pods["b"], run.now)
    assert run.ask("a") == "resume"


@pytest.mark.parametrize("is_gone", [False, True])
def test_no_snapshot_outlasts_a_start_in_unwrapped_pods(run, is_gone):
    run.begin(has_snapshot=True)
    assert not list(abandon_overtaken(run.documents, run.api, run.documents.runs(), run.now))
    run.create("b", 1, wrapped=False, labels={"batch.kubernetes.io/job-name": "llama"})
    if is_gone:
        assert list(abandon_overtaken(run.documents, run.api, run.documents.runs(), run.now))
        assert "not wrapped" in run.api.events[0]["message"]
        run.api.remove(run.pods["b"])
    evict(run.pods["b"], run.now)
    run.create("c", 1)
    assert run.ask("c") == "run"


@pytest.mark.parametrize(
    "why", ["finished", "were changed", "out of memory", "not wrapped", "no answer", "its files"]
)
def test_saved_work_is_given_up_with_a_reason(run, why):
    run.begin(has_snapshot=True)
    if why == "were changed":
        run.job["spec"]["template"]["spec"]["containers"][0]["args"] = ["--new"]
    elif why == "out of memory":
        end = {"terminated": {"reason": "OOMKilled", "finishedAt": "2030-01-01T00:00:00Z"}}
        run.pods["a"]["status"]["containerStatuses"] = [{"name": "main", "lastState": end}]
    elif why == "finished":
        run.job["status"] = {"succeeded": 1}
    elif why == "not wrapped":
        run.create("a", 0, wrapped=False)
    elif why == "no answer":
        run.control.note_unasked_start(AskingPod("team", "a"))
    else:
        run.agent_notes(failures=2, obstacle=why)
    run.replace_b()
    assert run.ask("c") == "run"
    assert why in run.record.generation.why_anew
    assert run.ask("a") == "run"
    assert why in run.lines["a"] and run.lines["a"] == run.lines["c"]
    assert [event["message"] for event in run.api.events] == [run.lines["c"]]


@pytest.mark.parametrize(("wrapped", "answer"), [(True, "run"), (False, "plain")])
def test_ranks_on_gpus_get_our_variables_only_if_all_do(run, wrapped, answer):
    run.api.install(DEFAULT_POLICY.with_name("gpu.yaml").read_text())
    run.job = run.api.job(2, template=WITH_GPUS)
    run.create("a", 0)
    assert run.ask("a") == "wait"
    run.api.install()  # a later policy does not count
    run.create("b", 1, wrapped=wrapped)
    assert run.ask("a") == run.ask("b") == answer


def test_the_first_pods_node_chooses_the_gpu_features_for_all(run):
    run.api.install(DEFAULT_POLICY.with_name("gpu.yaml").read_text())
    run.job = run.api.job(2, template=WITH_GPUS)
    for rank, name in enumerate("ab"):
        run.control = replace(run.control, gpu_variables=lambda pods, name=name: {name: str(pods)})
        run.create(name, rank)
        run.ask(name)
    assert run.record.gpu_variables == {"a": "2"}


@pytest.mark.parametrize("seed", range(20))
def test_no_order_of_events_lets_a_pod_start_beside_a_restore(run, seed):
    draw = Random(seed)  # noqa: S311
    run.begin(has_snapshot=True)
    adopted = {run.record.job}
    for _ in range(40):
        name = draw.choice("ab")
        before = run.record
        event = draw.choice(["adopt", "restore", "end", "signal", "new pod", "ask", "ask"])
        if event == "adopt" and before.generation.state == "starting":
            run.agent_notes(state="adopted", has_snapshot=draw.random() < 0.8)
            adopted.add(before.job)
        elif event == "restore" and before.generation.state == "adopted":
            run.agent_notes(restoring_at=run.now, eviction="", save=None)
        elif event == "end":
            run.control.note_end(run.asking[name])
        elif event == "signal":
            run.holds(name)
        elif event == "new pod":
            run.create(name, "ab".index(name))
        elif run.ask(name, after=draw.choice([0, 3, 700])) == "run":
            assert run.asking[name].job not in adopted
            assert run.now - before.generation.restoring_at >= 60


_FIELDS = st.tuples(st.sampled_from(["run=", "job-id=", "node-rank=", ""]), st.text("./a0-\n²", max_size=8))


@given(st.sampled_from(["1 start 0", "1 term 7", "2 start 0", ""]), st.lists(_FIELDS), st.binary(max_size=9))
def test_no_question_names_another_namespace(head, fields, tail):
    with suppress(CwError):
        pod = parse_question("\0".join([head, *map("".join, fields), ""]).encode() + tail, "team", "pod").pod
        assert pod.job.startswith("team.") and "/" not in pod.run


@pytest.mark.parametrize("first_has_gpus", [True, False])
def test_gpus_are_found_by_any_pods_devices(run, first_has_gpus):
    for rank, name in enumerate("ab"):
        run.create(name, rank)
        run.asking[name] = AskingPod("team", name, has_gpu_devices=first_has_gpus == (rank == 0))
        answer = run.ask(name)
    assert (answer, run.record.reason.code) == ("plain", "gpu-off")


class TestElasticRuns:
    @pytest.fixture(autouse=True)
    def begin(self, run):
        roles = {"Worker": {"replicas": 2, "template": TEMPLATE}}
        spec = {"pytorchReplicaSpecs": roles, "elasticPolicy": {"minReplicas": 1, "maxReplicas": 64}}
        run.job = run.api.add("kubeflow.org/v1", "PyTorchJob", "llama", spec)
        for rank, name in enumerate("ab"):
            self.create(run, name, rank)
            assert run.ask(name) == "run"
        run.agent_notes(state="adopted", has_snapshot=True)

    def create(self, run, name, rank):
        labels = {
            "training.kubeflow.org/replica-type": "worker",
            "training.kubeflow.org/replica-index": str(rank),
        }
        created = datetime.fromtimestamp(run.now, UTC).isoformat()
        run.create(name, rank, labels=labels, creationTimestamp=created)

    @pytest.mark.parametrize(("replicas", "is_held"), [(2, True), (1, False)])
    def test_a_pod_that_is_scaled_away_is_not_saved(self, run, replicas, is_held):
        run.job["spec"]["pytorchReplicaSpecs"]["Worker"]["replicas"] = replicas
        evict(run.pods["b"], run.now)
        assert run.holds("b") == is_held

    @pytest.mark.parametrize(
        ("pending", "survivor_waits", "answer"),
        [(60, False, "resume"), (900, True, "resume"), (900, False, "run")],
    )
    def test_work_without_the_lost_pod_is_not_undone(self, run, pending, survivor_waits, answer):
        run.api.remove(run.pods["b"])
        self.create(run, "c", 1)
        run.pods["c"]["status"]["phase"] = "Pending"
        for _ in range(pending // 30):
            run.now += 30
            assert not survivor_waits or run.ask("a", after=0) == "resume"
        run.pods["c"]["status"]["phase"] = "Running"
        assert run.ask("c") == answer
