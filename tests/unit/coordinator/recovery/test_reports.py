from __future__ import annotations

import time
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest

from cw_snapshot.coordinator.cluster.leases import LeaseStatus
from cw_snapshot.coordinator.cluster.loss.assessment import JobAssessment, JobSurvey, assess
from cw_snapshot.coordinator.cluster.loss.node_survey import NodeSurvey, loss_causes
from cw_snapshot.coordinator.cluster.loss.trees import TreeRecord
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.coordinator.recovery import step_numbers
from cw_snapshot.coordinator.recovery.failure_detector import NodeLossReport
from cw_snapshot.coordinator.recovery.reports import RecoverReport, RecoveryTimer
from cw_snapshot.coordinator.recovery.step_numbers import DEFAULT_STEP_PATTERN
from cw_snapshot.coordinator.recovery.wording import redone_text
from tests.support.coordinator.lost_trees import JOB, commit


@pytest.mark.parametrize(
    ("summary", "redone"),
    [
        pytest.param({"take": {"paused_at": 900.0}}, 100, id="from the pause"),
        pytest.param({"take": {}}, 40, id="an older release has noted no pause"),
    ],
)
def test_work_done_again(monkeypatch, summary, redone):
    monkeypatch.setattr(time, "time", lambda: 1000.0)
    watch = RecoveryTimer(RecoverReport("job"), None, DEFAULT_STEP_PATTERN)
    watch.time_redone(JOB, replace(commit(1, JOB), created=datetime.fromtimestamp(960, UTC), summary=summary))
    assert watch.report.redone_seconds == redone


def test_survivors_that_go_on_after_the_death_lose_that_work_too(monkeypatch):
    """The lease was last renewed before the snapshot, which once gave "0 s of work to redo (172 steps)"."""
    monkeypatch.setattr(time, "time", lambda: 1000.0)
    monkeypatch.setattr(step_numbers, "last_step", lambda *_: step_numbers.LastStep(0, 172, True))
    survivor = TreeRecord(JOB.nodes[0], 0, JOB.incarnation, "running", quiet_for=0.5)
    lease = LeaseStatus(JOB.incarnation, timedelta(seconds=30), {}, {1: 35.0}, [])
    survey = NodeSurvey(1000.0, [survivor], JOB.nodes[:1], [], {})
    watch = RecoveryTimer(RecoverReport("job"), None, DEFAULT_STEP_PATTERN)
    watch.time_death(
        NodeLossReport(JOB, survey, JobAssessment(lost=[1], suspects=JOB.nodes[1:]), lease, 1000.0)
    )
    watch.time_redone(JOB, replace(commit(1, JOB), summary={"take": {"paused_at": 967.0}}))
    watch.time_running()
    assert (watch.report.redone_seconds, watch.report.death_to_running_seconds) == (32.5, 33.0)


def test_no_zero_stands_beside_lost_work():
    texts = [redone_text(*figures) for figures in ((0.0, 172), (0.4, 172), (25.2, 0), (25.2, 1), (0.0, None))]
    assert texts == ["172 steps", "0.4 s (172 steps)", "25 s", "25 s (1 step)", "0.0 s"]


RESTORED = ClusterJob("job", 1, ["a", "b"], [], "", restored_from="s")


def trees(*states: tuple[int, str, int | None]) -> list[TreeRecord]:
    return [
        TreeRecord(node, tree, *state) for tree, (node, state) in enumerate(zip("ab", states, strict=False))
    ]


@pytest.mark.parametrize(
    ("seen", "awake", "broken", "causes"),
    [
        (trees((1, "running", None)), "a", "", {"b": "silent"}),
        (trees((1, "running", None)), "ab", "", {"b": "vanished"}),
        (trees((1, "running", None), (1, "lost", None)), "ab", "", {"b": "vanished"}),
        (trees((1, "running", None), (1, "running", None)), "ab", "a", {"a": "broken"}),
        (trees((0, "ended", 137)), "ab", "", {"a": "unfinished", "b": "unfinished"}),
        (trees((0, "ended", 137)), "a", "", {"a": "unfinished", "b": "silent"}),
    ],
)
def test_causes_of_a_loss(seen, awake, broken, causes):
    survey = replace(JobSurvey.of_record(RESTORED, seen, awake), broken=list(broken))
    assert loss_causes(survey, assess(survey)) == causes


def state_without_loss(job, seen):
    found = assess(JobSurvey.of_record(job, seen, job.nodes))
    return found.verdict.name, found.exit_codes


def test_why_nothing_is_recovered():
    runs, done, failed = (1, "running", None), (1, "ended", 0), (1, "ended", 3)
    assert state_without_loss(RESTORED, trees(runs, done)) == ("WHOLE", {})
    assert state_without_loss(RESTORED, trees(done, done)) == ("ENDED", {})
    assert state_without_loss(RESTORED, trees(runs, failed)) == ("ENDED", {"b": 3})
    assert state_without_loss(replace(RESTORED, stop_asked=True), trees(runs, runs)) == ("ENDED", {})


def test_a_death_that_no_witness_has_seen_is_not_timed_by_the_lease(monkeypatch):
    monkeypatch.setattr(step_numbers, "last_step", lambda *_: None)
    lease = LeaseStatus(JOB.incarnation, timedelta(seconds=30), {0: 30.0, 1: 22.0}, {0: 0.5}, [])
    survey = NodeSurvey(1000.0, [], JOB.nodes[:1], [], {})
    watch = RecoveryTimer(RecoverReport("job"), None, DEFAULT_STEP_PATTERN)
    watch.time_death(NodeLossReport(JOB, survey, JobAssessment(lost=[1], suspects=JOB.nodes[1:]), lease))
    assert watch.report.death_timed_by == "command"
