from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given, seed
from hypothesis import strategies as st

from cw_snapshot.coordinator.cluster.loss.assessment import JobSurvey, assess
from cw_snapshot.coordinator.cluster.loss.trees import TreeRecord, is_outdated, reconstruct_job, stale_trees
from cw_snapshot.coordinator.recovery.lineage import lineage
from cw_snapshot.coordinator.recovery.step_numbers import DEFAULT_STEP_PATTERN, steps_in
from tests.support.coordinator.lost_trees import JOB, commit

A, B = TreeRecord("a", 0, 1, "running", started="2001"), TreeRecord("b", 1, 1, "running", started="2001")
OURS = replace(JOB, should_run=True)
STOPPING = replace(OURS, stopping=True)


def ended(sighting, code):
    return replace(sighting, state="ended", exit_code=code)


def assess_loss(job, seen, awake, others=(), broken=()):
    return assess(replace(JobSurvey.of_record(job, seen, awake, others), broken=broken))


@pytest.mark.parametrize(
    ("job", "seen", "awake", "lost", "suspects"),
    [
        pytest.param(JOB, [A, B], "ab", [], [], id="whole"),
        pytest.param(JOB, [A], "a", [1], ["b"], id="silent"),
        pytest.param(JOB, [ended(A, 1)], "a", [1], ["b"], id="the survivor has crashed"),
        pytest.param(JOB, [A, replace(B, state="lost")], "ab", [1], [], id="rebooted"),
        pytest.param(JOB, [A], "ab", [1], [], id="reinstalled"),
        pytest.param(JOB, [], "", [0, 1], ["a", "b"], id="all silent"),
        pytest.param(JOB, [ended(A, 1), ended(B, 1)], "ab", [], [], id="failed by itself"),
        pytest.param(JOB, [ended(A, 0)], "a", [], [], id="finished, by an older release's record"),
        pytest.param(OURS, [ended(A, 0)], "a", [1], ["b"], id="it dies after its peer has finished"),
        pytest.param(OURS, [ended(A, 0), ended(B, 0)], "ab", [], [], id="finished"),
        pytest.param(replace(JOB, should_run=False, exit_code=0), [], "", [], [], id="seen to finish"),
        pytest.param(
            replace(JOB, should_run=False, exit_code=1), [ended(A, 0)], "a", [1], ["b"], id="failed"
        ),
        pytest.param(STOPPING, [ended(A, 137)], "a", [], [], id="a node vanishes after take --stop"),
        pytest.param(STOPPING, [], "", [], [], id="all vanish after take --stop"),
        pytest.param(STOPPING, [A], "a", [1], ["b"], id="take --stop died before it killed"),
        pytest.param(STOPPING, [ended(A, 1)], "a", [1], ["b"], id="and the survivor has crashed"),
        pytest.param(replace(JOB, stop_asked=True), [ended(A, 143)], "a", [], [], id="half stopped"),
        pytest.param(JOB, [ended(A, 137), ended(B, 137)], "ab", [], [], id="take --stop"),
        pytest.param(
            replace(JOB, leaving=["b"]), [ended(A, 137), ended(B, 137)], "ab", [1], [], id="half restarted"
        ),
        pytest.param(
            replace(JOB, leaving=["b"]), [ended(A, 1), ended(B, 1)], "ab", [1], [], id="a recovery has failed"
        ),
        pytest.param(replace(JOB, incarnation=2), [ended(A, 137)], "ab", [0, 1], [], id="half recovered"),
    ],
)
def test_what_is_lost(job, seen, awake, lost, suspects):
    loss = assess_loss(job, seen, list(awake))
    assert (loss.lost, loss.suspects) == (lost, suspects)


@pytest.mark.parametrize(
    ("job", "seen", "awake", "lost", "suspects"),
    [
        pytest.param(JOB, [A, B], "ab", [1], [], id="it hangs"),
        pytest.param(JOB, [ended(A, 1), ended(B, 1)], "ab", [1], [], id="it has crashed"),
        pytest.param(JOB, [A], "a", [1], ["b"], id="silence still needs proof"),
        pytest.param(JOB, [ended(A, 0), ended(B, 0)], "ab", [], [], id="finished"),
        pytest.param(replace(JOB, stop_asked=True), [ended(A, 143), B], "ab", [], [], id="stopped"),
    ],
)
def test_what_is_lost_with_a_broken_node(job, seen, awake, lost, suspects):
    loss = assess_loss(job, seen, list(awake), broken=["b"])
    assert (loss.lost, loss.suspects) == (lost, suspects)


def test_a_record_is_outdated_by_what_is_newer_only():
    old = TreeRecord("c", 1, 0, "running", started="2000")
    assert not is_outdated(JOB, [A, B, old])
    assert stale_trees(JOB, [A, B, old]) == [old]
    restarted = replace(old, started="2002")
    assert stale_trees(JOB, [restarted]) == []
    for newer in (restarted, replace(B, node="c"), replace(A, incarnation=2, restored_from="x")):
        assert is_outdated(JOB, [newer])


def test_the_nodes_know_more_than_the_snapshot():
    moved = [replace(B, node="c"), replace(B, state="lost")]
    assert reconstruct_job(commit(1, JOB), moved).nodes == ["a", "c"]
    restored = TreeRecord("d", 0, 2, "running", started="2002", restored_from="x")
    job = reconstruct_job(commit(1, JOB), [ended(A, 137), restored])
    assert (job.nodes, job.incarnation, job.restored_from) == (["d", "b"], 2, "x")
    restarted = reconstruct_job(commit(1, JOB), [replace(A, started="2999")])
    assert lineage(restarted, [commit(1, JOB)]) == []


def test_of_two_restores_since_the_snapshot_the_later_counts():
    first = TreeRecord("c", 0, 2, "lost", started="2002", restored_from="x")
    second = TreeRecord("d", 0, 3, "running", started="2003", restored_from="y")
    assert reconstruct_job(commit(1, JOB), [second, first]).restored_from == "y"


def test_an_earlier_run_elsewhere_does_not_hide_a_dead_node():
    seen = [replace(ended(A, 0), node="c", started="2000"), B]
    assert assess_loss(reconstruct_job(commit(1, JOB), seen), seen, ["b", "c"]).suspects == ["a"]


def test_only_this_runs_past_can_bring_it_back():
    earlier_run = commit(0, replace(JOB, incarnation=0, started="2000"))
    first, origin, abandoned = (commit(number, JOB) for number in (1, 2, 3))
    now = replace(JOB, incarnation=2, started="2002", restored_from=origin.snapshot)
    own, foreign = commit(4, now), commit(5, replace(now, owner="uid:7"))
    assert lineage(now, [foreign, own, abandoned, origin, first, earlier_run]) == [own, origin, first]
    assert lineage(now, [first, earlier_run]) == [first]
    assert lineage(JOB, [earlier_run]) == []


def test_a_lost_origin_does_not_lead_into_an_earlier_run():
    earlier_run, first = commit(0, replace(JOB, incarnation=0, started="2000")), commit(1, JOB)
    now = replace(JOB, incarnation=2, started="2002", restored_from="gone", first_started=JOB.started)
    assert lineage(now, [earlier_run]) == []
    assert lineage(now, [first, earlier_run]) == [first]


def test_a_lost_origin_does_not_lead_to_what_was_abandoned():
    first, origin = commit(1, JOB), commit(2, JOB).snapshot
    abandoned = [
        replace(first, snapshot="20270101T000000Z-00000000"),
        replace(commit(3, JOB), before=(origin,)),
    ]
    now = replace(JOB, incarnation=2, started="2002", restored_from=origin)
    assert lineage(now, [*abandoned, first]) == [first]


def test_steps_as_frameworks_print_them():
    output = (
        b"step: 7 loss 1\n iteration       8/  100 |\r{'global_step': 9}\nmax_steps 5\nstep_time 3\nstep 1"
    )
    assert steps_in(output, DEFAULT_STEP_PATTERN) == [7, 8, 9]


@seed(20261225)
@given(st.binary())
def test_no_output_hides_a_later_step(junk):
    assert steps_in(b"step " + junk + b"\nstep 3\n", DEFAULT_STEP_PATTERN)[-1] == 3


@pytest.mark.parametrize(("other", "failed"), [(A, {}), (ended(A, 0), {}), (ended(A, 137), {"a": 137})])
def test_a_tree_that_runs_on_alone(other, failed):
    found = assess_loss(JOB, [other, B, ended(replace(A, node="c", incarnation=0), 1)], "abc")
    assert (found.exit_codes, found.is_over, found.survivors[1]) == (failed, bool(failed), B)
