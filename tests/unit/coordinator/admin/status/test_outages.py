"""Which jobs count as down, and what the operator is told to type."""

from __future__ import annotations

from dataclasses import replace

import pytest

from cw_snapshot.coordinator.admin.status.outages import NodeCondition, NodeOverview, assess_outage, doubt_of
from cw_snapshot.coordinator.admin.status.risk import JobLoss, JobOverview, TimelineEvent
from cw_snapshot.coordinator.policy.healing.outages import Outage

JOB = JobOverview("j", "unknown", 100, nodes=["n1", "n2"], should_run=True, loss=JobLoss(suspects=["n2"]))
SAVED = Outage(1000, 0, nodes=["n2"])
UNPROVEN = SAVED.blocked("j", "death-unproven", "no proof", [])
ASSUME = "cw-snapshot recover j --assume-dead n2"


def assess(condition=NodeCondition.SILENT, runner=True, store=True, **fields):
    nodes = {"n1": NodeOverview("n1"), "n2": NodeOverview("n2", condition)}
    return assess_outage(replace(JOB, **fields), nodes, runner=runner, store_usable=store)


def test_what_is_no_outage():
    assert assess(NodeCondition.NO_AGENT) is None, "jobs outlive their agents"
    for condition in (NodeCondition.NO_AGENT, NodeCondition.BAD_AGENT):
        assert assess(condition, outage=UNPROVEN) is None, "that a policy waits shows nothing more"
    assert assess(NodeCondition.NO_AGENT, outage=replace(SAVED, nodes=["n1"])) is None, "n1's agent is back"
    assert assess(should_run=False) is None
    assert assess(NodeCondition.UP, state="running", outage=UNPROVEN) is None, "it has come back"


@pytest.mark.parametrize(
    ("given", "waits_for", "command"),
    [
        ({"outage": UNPROVEN}, "proof that n2 is dead", ASSUME),
        ({"outage": SAVED}, "proof that n2 is dead", ASSUME),
        ({"outage": SAVED, "lease": 30}, "the running recovery", ""),
        ({"outage": SAVED, "condition": NodeCondition.OFF}, "the running recovery", ""),
        ({"outage": UNPROVEN, "runner": False}, "you", ASSUME),
        ({"outage": UNPROVEN, "store": False}, "the cluster store", "cw-snapshot doctor"),
        ({"outage": SAVED, "condition": NodeCondition.UP}, "the running recovery", ""),
        ({"condition": NodeCondition.NO_AGENT, "loss": replace(JOB.loss, has_stalled=True)}, "you", ASSUME),
        ({"lease": 30}, "you", "cw-snapshot recover j"),
        (
            {"condition": NodeCondition.UP, "loss": JobLoss(["n2"], has_stalled=True)},
            "you",
            "cw-snapshot recover j",
        ),
        (
            {"operations": [TimelineEvent("op", "recover", 0, "running")]},
            "the running recovery",
            "cw-snapshot wait op",
        ),
    ],
)
def test_what_it_waits_for(given, waits_for, command):
    found = assess(**given)
    assert (found.nodes, found.waits_for, found.command) == (["n2"], waits_for, command)
    assert ("may run twice" in found.condition) == (command == ASSUME)


def test_without_the_store_the_nodes_overrule_an_old_copy():
    nodes = {"n2": NodeOverview("n2", NodeCondition.SILENT), "n3": NodeOverview("n3", jobs=["j"])}
    assert assess_outage(JOB, nodes, runner=False, store_usable=False) is None


def test_the_work_to_redo_ends_with_the_outage():
    snapshots = [TimelineEvent("s", "snapshot", 700)]
    assert assess(outage=SAVED, snapshots=snapshots).redo == 300
    assert assess(loss=replace(JOB.loss, last_renewal=900), snapshots=snapshots).redo == 200
    assert assess(snapshots=snapshots).redo is None


def test_what_is_known_while_an_agent_is_away():
    job = replace(JOB, loss=replace(JOB.loss, last_renewal=999))
    doubt = doubt_of(job, {"n2": NodeOverview("n2", NodeCondition.NO_AGENT)}, 1000)
    assert doubt == "n2 is up, but its agent does not run; its lease was renewed 1 s ago"
