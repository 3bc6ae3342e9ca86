"""The annotations `cw-snapshot/request` and `cw-snapshot/from` on each kind of workload."""

import re
from copy import deepcopy

import pytest

from cw_snapshot.coordinator.kubernetes.admission.annotations import job_templates, pod_templates
from cw_snapshot.coordinator.kubernetes.admission.runs import member_of
from cw_snapshot.coordinator.kubernetes.driver.run_control import AskingPod
from cw_snapshot.coordinator.records.kubernetes.owners import OWNERS_BY_NAME
from tests.support.kubernetes.controllers import manifests
from tests.support.kubernetes.controllers.objects import add_metadata
from tests.support.kubernetes.leader import Leader
from tests.support.kubernetes.saved_run import SavedRun, time_text
from tests.support.kubernetes.table_api import TEMPLATE
from tests.support.kubernetes.table_controllers import TableControllers, admitted
from tests.support.kubernetes.two_pod_run import run

__all__ = ["run"]  # fixtures

FROM = "cw-snapshot/from"
each_kind = pytest.mark.parametrize("kind", OWNERS_BY_NAME)


def written(kind, name, source="", rate=1):
    template = deepcopy(TEMPLATE)
    template["spec"]["containers"][0]["args"] = [f"--rate={rate}", f"--peer={name}-0.{name}"]
    objects = getattr(manifests, kind.lower())(name, "team", template, 2)
    add_metadata(objects[-1], "annotations", {FROM: source} if source else {})
    return objects


def submit(run, objects):
    """Make the workload that of `run`, and return its controllers."""
    run.now += 100
    controllers = TableControllers(run.api, time_text(run.now))
    run.pods = dict(zip("ab", controllers.submit(*objects), strict=True))
    run.asking = {key: AskingPod("team", pod["metadata"]["name"]) for key, pod in run.pods.items()}
    run.since = {}
    run.job = run.api.get(member_of(run.pods["a"], run.api.get).run.owner_path)
    run.create = lambda *_: None
    return controllers


def first_answer(site, objects):
    submit(site.run, objects)
    assert site.run.ask("a") == "wait"
    site.settle()
    return site.run.ask("a")


def ended(run, folder, kind):
    controllers = submit(run, written(kind, "llama"))
    assert not any(map(must_resume, run.pods.values()))
    site = SavedRun(run, folder)
    site.take(stop=False)
    controllers.delete_all()
    site.settle()
    return site


def must_resume(pod):
    return "--must-resume" in pod["spec"]["containers"][0]["command"]


@each_kind
def test_a_request_takes_it_and_names_the_annotation_that_resumes_it(run, tmp_path, monkeypatch, kind):
    controllers = submit(run, written(kind, "llama"))
    site = SavedRun(run, tmp_path)
    leader = Leader(site, monkeypatch, kind)
    workload = controllers.named(kind, "team", "llama")
    assert "took" in leader.ask("take", workload)
    assert "has 1 snapshot" in leader.ask("list", workload)
    assert "pinned" in leader.ask("pin", workload)
    (source,) = re.findall(f"`{FROM}: (.*)`", leader.ask("show", workload))
    assert {event["involvedObject"]["kind"] for event in run.api.events} == {workload["kind"]}
    controllers.delete_all()
    assert first_answer(site, written(kind, "second", source)) == "resume"


@each_kind
@pytest.mark.parametrize("name", ["llama", "second"])
def test_it_resumes_by_its_own_name_and_its_pods_know_that_they_must(run, tmp_path, kind, name):
    site = ended(run, tmp_path, kind)
    assert first_answer(site, written(kind, name, f"{kind}/llama")) == run.ask("b") == "resume"
    assert all(map(must_resume, run.pods.values()))


@each_kind
def test_its_end_is_told_on_the_object_that_its_user_has_made(run, tmp_path, kind):
    site = ended(run, tmp_path, kind)
    (event,) = (event for event in run.api.events if event["reason"] == "Resumable")
    assert event["involvedObject"]["name"] == "llama"
    (source,) = re.findall(f"`{FROM}: (.*)`", event["message"])
    assert first_answer(site, written(kind, "second", source)) == "resume"


@each_kind
def test_with_another_command_it_fails(run, tmp_path, kind):
    site = ended(run, tmp_path, kind)
    assert first_answer(site, written(kind, "second", f"{kind}/llama", rate=2)) == run.ask("b") == "over"
    assert "another image, command" in run.lines["b"]


@pytest.mark.parametrize(
    ("kind", "templates"),
    [("JobSet", job_templates), *((kind, pod_templates) for kind in OWNERS_BY_NAME if kind != "TrainJob")],
)
def test_the_annotation_of_one_template_counts_for_all_pods(run, tmp_path, kind, templates):
    site = ended(run, tmp_path, kind)
    objects = written(kind, "second")
    add_metadata(list(templates(objects[-1]))[-1], "annotations", {FROM: f"{kind}/llama"})
    assert first_answer(site, objects) == "resume"
    assert all(map(must_resume, run.pods.values()))


@pytest.mark.parametrize("rate", [1, 2])
def test_a_group_that_a_rolling_update_has_not_reached_lacks_the_new_command(run, tmp_path, rate):
    controllers = submit(run, written("LeaderWorkerSet", "llama"))
    stored = controllers.named("LeaderWorkerSet", "team", "llama")
    stored["spec"] = written("LeaderWorkerSet", "llama", rate=rate)[-1]["spec"]
    stored["status"] = {"conditions": [{"type": "UpdateInProgress", "status": "True"}]}
    site = SavedRun(run, tmp_path)
    site.take(stop=False)
    controllers.delete_all()
    answer = first_answer(site, written("LeaderWorkerSet", "llama", "lws/llama", rate))
    assert answer == ("resume" if rate == 1 else "over")


@each_kind
def test_the_same_manifest_can_be_applied_again_and_an_update_adds_no_mark(kind):
    manifest = written(kind, "second", "Job/llama")[-1]
    manifest["spec"] |= {"podFailurePolicy": {"rules": [{"action": "Count"}]}} if kind == "Job" else {}
    stored = admitted(manifest)
    kept = {"annotations": stored["spec"]["annotations"]} if kind == "TrainJob" else {}  # no list
    assert admitted(manifest | {"spec": manifest["spec"] | kept}, stored) == stored != manifest
    assert admitted(stored, stored) == stored
    assert admitted(manifest, written(kind, "second")[-1]) == manifest


def test_a_download_is_not_marked():
    (job_set,) = written("JobSet", "second", "JobSet/llama")
    parts = job_set["spec"]["replicatedJobs"]
    parts.insert(0, deepcopy(parts[0]) | {"name": "download"})
    parts[1]["dependsOn"] = [{"name": "download", "status": "Complete"}]
    assert ["metadata" in template for template in pod_templates(admitted(job_set))] == [False, True]


def test_a_marked_pod_whose_owner_is_unknown_fails(run):
    submit(run, written("Job", "second", "Job/llama"))
    run.api.remove(run.api.objects["/apis/batch/v1/namespaces/team/jobs/second"])
    assert run.ask("a") == "over"
    assert "it is not protected (no-owner)" in run.lines["a"]
