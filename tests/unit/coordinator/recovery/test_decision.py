"""The order of a recovery's steps, through the real driver."""

from __future__ import annotations

import logging
from dataclasses import replace

import pytest

from cw_snapshot.coordinator.cluster.loss.assessment import JobAssessment
from cw_snapshot.coordinator.cluster.loss.proofs import JobKind, Proof
from cw_snapshot.coordinator.cluster.loss.trees import TreeRecord
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.coordinator.recovery.decision import Action, Knowledge, Role, next_action
from cw_snapshot.coordinator.recovery.driver import drive

SILENT = JobAssessment(lost=[1], suspects=["b"])
MARKED = replace(SILENT, proofs={"b": Proof.MARKED_OFF})
PROCESSES = Knowledge(JobKind.PROCESSES, MARKED, nodes=["a", "b", "c"])
CONTAINERS = replace(PROCESSES, kind=JobKind.CONTAINERS)
STANDBY = replace(CONTAINERS, role=Role.STANDBY)
HOOK = {"has_hook": True, "needs_rescue": True}
OTHERS = {"others_end_survivors": True}
STOPPED = {"loss": JobAssessment(is_over=True)}
CHOICES = "settle choose_snapshot choose_replacements confirm prepare"
STANDBYS_CHOICES = "settle choose_replacements choose_snapshot confirm"
NOW = 100.0


class Steps:
    """Plays the party and the effects. `learnt` has the knowledge that a step changes."""

    def __init__(self, known, learnt):
        self._known = known
        self._learnt = learnt
        self.taken = []

    def survey(self):
        return self._known

    def __getattr__(self, name):
        def step(known):
            self.taken.append(name)
            return replace(known, **self._learnt[name]) if name in self._learnt else None

        return step


@pytest.fixture
def steps_for(monkeypatch):
    def run(known, learnt):
        steps = Steps(known, learnt)
        monkeypatch.setattr(runtime, "monotonic", lambda: NOW)
        monkeypatch.setattr(runtime, "sleep", lambda seconds: steps.taken.append(f"sleep-{seconds:g}"))
        last = drive("job", steps, lambda _: steps)
        return " ".join([*steps.taken, last.name.lower()])

    return run


def ended(exit_code):
    return replace(MARKED, ended=[TreeRecord("a", 0, 0, "ended", exit_code)])


ORDERS = {
    "whole": (replace(PROCESSES, loss=JobAssessment()), {}, "nothing"),
    "ended": (replace(PROCESSES, loss=replace(SILENT, is_over=True)), {}, "nothing"),
    "processes": (PROCESSES, {}, f"{CHOICES} fence end_survivors restore done"),
    "processes with the hook": (
        PROCESSES,
        {"choose_snapshot": HOOK},
        f"{CHOICES} rescue fence end_survivors restore replay done",
    ),
    "a plan": (replace(PROCESSES, role=Role.PLAN), {}, "choose_snapshot choose_replacements done"),
    "the node answers again": (
        replace(PROCESSES, loss=SILENT, may_wait=True),
        {"ask_again": {"loss": JobAssessment()}},
        "ask_again nothing",
    ),
    "another node is silent after the migration is settled": (
        PROCESSES,
        {"settle": {"loss": SILENT, "may_wait": True}, "ask_again": {"loss": MARKED}},
        f"{CHOICES} fence end_survivors restore done".replace("settle", "settle ask_again"),
    ),
    "only a migration's target has died": (
        PROCESSES,
        {"settle": {"loss": JobAssessment()}},
        "settle nothing",
    ),
    "the snapshot shows a stop": (
        replace(PROCESSES, loss=ended(137)),
        {"choose_snapshot": {"stopping": True}, "record_stop": STOPPED},
        "settle choose_snapshot record_stop nothing",
    ),
    "a stop is recorded once": (
        replace(PROCESSES, loss=replace(ended(137), is_over=True), stopping=True),
        {},
        "record_stop nothing",
    ),
    "the job has outlived the stop": (
        replace(PROCESSES, loss=ended(1)),
        {"choose_snapshot": {"stopping": True}},
        f"{CHOICES} fence end_survivors restore done",
    ),
    "containers": (CONTAINERS, {}, f"{CHOICES} end_survivors restore done"),
    "a standby rescues for the command": (
        CONTAINERS,
        {"choose_snapshot": HOOK, "prepare": OTHERS},
        f"{CHOICES} restore replay done",
    ),
    "no standby rescues": (
        CONTAINERS,
        {"choose_snapshot": HOOK},
        f"{CHOICES} rescue end_survivors restore replay done",
    ),
    "a standby": (STANDBY, {}, f"{STANDBYS_CHOICES} end_survivors done"),
    "a standby, by the lease": (
        replace(STANDBY, loss=replace(SILENT, proofs={"b": Proof.LEASE})),
        {},
        f"{STANDBYS_CHOICES} end_survivors done",
    ),
    "a standby without survivors": (replace(STANDBY, **OTHERS), {}, "settle choose_replacements done"),
    "the standby that rescues": (
        STANDBY,
        {"choose_snapshot": HOOK},
        f"{STANDBYS_CHOICES} rescue end_survivors done",
    ),
    "another standby rescues": (
        STANDBY,
        {"choose_snapshot": HOOK, "confirm": OTHERS},
        f"{STANDBYS_CHOICES} done",
    ),
}


@pytest.mark.parametrize("case", ORDERS)
def test_the_order_of_steps(steps_for, case):
    known, learnt, order = ORDERS[case]
    assert steps_for(known, learnt) == order


@pytest.mark.parametrize("role", Role)
@pytest.mark.parametrize(("may_wait", "action"), [(True, Action.ASK_AGAIN), (False, Action.GIVE_UP)])
def test_nothing_is_done_without_proof(role, may_wait, action):
    decision = next_action(replace(PROCESSES, loss=SILENT, role=role, may_wait=may_wait), NOW)
    assert (decision.action, decision.reason) == (action, "there is no proof that b is dead")


@pytest.mark.parametrize(
    ("proofs", "seconds"),
    [
        pytest.param({"b": Proof.LEASE}, 3, id="not for a survivor, which was killed"),
        pytest.param({"b": Proof.LEASE, "c": Proof.LEASE}, 7, id="for the longest"),
        pytest.param(
            {"b": Proof.LEASE, "x": Proof.LEASE}, 9, id="a node outside the record may run any tree"
        ),
    ],
)
def test_the_restore_waits_for_the_end_of_the_lease(steps_for, proofs, seconds):
    known = replace(PROCESSES, loss=replace(SILENT, suspects=list(proofs), proofs=proofs))
    fence = {"lease_ends": {0: NOW + 9, 1: NOW + 3, 2: NOW + 7}}
    assert steps_for(known, {"fence": fence}) == f"{CHOICES} fence end_survivors sleep-{seconds} restore done"


def test_a_lease_that_has_run_out_costs_no_time(steps_for):
    known = replace(PROCESSES, loss=replace(SILENT, proofs={"b": Proof.LEASE}))
    assert "sleep-0 restore" in steps_for(known, {"fence": {"lease_ends": {1: NOW - 1}}})


@pytest.mark.parametrize("stop_asked", [False, True])
def test_only_an_unrecorded_stop_is_recorded(stop_asked):
    job = ClusterJob("job", 0, ["a", "b"], [], "", stopping=True, stop_asked=stop_asked)
    assert Knowledge.of_record(job, MARKED).stopping != stop_asked


def test_each_action_is_logged_with_its_reason(steps_for, caplog):
    caplog.set_level(logging.INFO, "cw_snapshot")
    steps_for(PROCESSES, {})
    assert "job job: choose_replacements, because it has lost the trees [1]" in caplog.messages
