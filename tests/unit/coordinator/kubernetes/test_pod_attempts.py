"""A Job without retries never starts its command twice through the failure policy that we have added."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime

import pytest

from cw_snapshot.coordinator.kubernetes.admission import failure_policy
from cw_snapshot.coordinator.kubernetes.driver.service import parse_question
from tests.support.kubernetes.table_api import DEFAULT_POLICY, INDEX, apply_patch, evict
from tests.support.kubernetes.two_pod_run import run

__all__ = ["run"]  # fixtures


def stamp(seconds):
    return datetime.fromtimestamp(seconds, UTC).isoformat()


def submit(run, backoff_limit=0):
    spec = run.job["spec"]
    spec["backoffLimit"] = backoff_limit
    spec["template"]["spec"]["restartPolicy"] = "Never"
    apply_patch(run.job, failure_policy.patch_for(run.job, is_new=True))
    run.job["status"] = {"active": 2, "startTime": stamp(run.now)}


def create(run, name, rank):
    annotations = run.job["spec"]["template"]["metadata"]["annotations"] | {INDEX: str(rank)}
    run.create(name, rank, annotations=annotations, creationTimestamp=stamp(run.now))


def begin(run, answer="run"):
    create(run, "a", 0)
    create(run, "b", 1)
    assert [run.ask("a"), run.ask("b", after=600)] == [answer] * 2


def replace_b(run):
    run.api.remove(run.pods["b"])
    create(run, "c", 1)


def test_a_replacement_resumes_or_fails_and_a_survivor_does_not_start_again(run):
    submit(run)
    begin(run)
    run.agent_notes(state="adopted", has_snapshot=True)
    replace_b(run)
    assert run.ask("c") == "resume"
    run.agent_notes(failures=2, obstacle="a chunk is missing")
    assert run.ask("c") == "over"
    (event,) = run.api.events
    assert event["reason"] == "NotResumed"
    assert "a chunk is missing" in event["message"]
    survivor = run.asking["a"]
    run.asking["a"] = replace(survivor, attempt=replace(survivor.attempt, has_run=True))
    assert run.ask("a") == "over"


@pytest.mark.parametrize(("backoff_limit", "answer"), [(0, "over"), (1, "plain")])
def test_the_replacement_of_an_unprotected_pod_starts_only_if_its_job_has_retries(run, backoff_limit, answer):
    policy = DEFAULT_POLICY.read_text().replace("selector:", "unchanged_jobs: observe\n    selector:")
    run.api.install(policy)
    submit(run, backoff_limit)
    begin(run, "plain")
    replace_b(run)
    assert run.ask("c") == answer


def test_a_first_pod_that_is_made_late_starts(run):
    submit(run)
    run.job["status"]["active"] = 1
    create(run, "a", 0)
    assert run.ask("a") == "run"
    run.now += 600
    run.job["status"]["active"] = 2
    create(run, "b", 1)
    assert run.ask("b") == "run"
    replace_b(run)
    assert run.ask("c") == "over"


def test_after_a_suspension_it_may_start_anew_once_its_jobs_status_says_so(run):
    submit(run)
    begin(run)
    run.agent_notes(state="adopted")
    run.api.remove(run.pods["a"])
    run.job["status"] |= {"active": 0, "conditions": [{"type": "Suspended", "status": "True"}]}
    replace_b(run)
    create(run, "d", 0)
    assert run.ask("c") == "wait"
    run.job["status"] = {"active": 2, "startTime": stamp(run.now)}
    assert [run.ask("c"), run.ask("d")] == ["run", "run"]


def test_a_waiting_replacement_does_not_start_after_an_uninstall(run):
    submit(run)
    begin(run)
    run.agent_notes(state="adopted", has_snapshot=True)
    replace_b(run)
    assert run.ask("c") == "resume"
    run.documents.change("team", run.record.run.name, lambda _: None)
    del run.api.objects["/api/v1/namespaces/ours-runs"]
    assert run.ask("c") == "over"


def test_a_pod_repeats_its_attempt_in_its_questions(run):
    submit(run)
    begin(run)
    attempt = replace(run.asking["a"].attempt, has_run=True)
    fields = "".join(f"\0{option.removeprefix('--')}=" for option in attempt.options())
    assert parse_question(f"1 start 0{fields}".encode(), "team", "a").pod.attempt == attempt


def test_init_containers_wait_while_an_evicted_pod_may_be_saved(run):
    run.begin()
    evict(run.pods["b"], run.now, grace=100)
    run.create("c", 1)
    assert not run.control.must_delay_init_containers("team", "c")
    run.pods["c"]["spec"]["initContainers"] = [{"name": "clears"}]
    assert run.control.must_delay_init_containers("team", "c")
    run.now += 101
    assert not run.control.must_delay_init_containers("team", "c")
    first_start = run.now
    run.now += 100
    assert not run.control.must_delay_init_containers("team", "c")
    assert run.record.generation.restarted_at == first_start
