"""Whom the standbys of a large job ask in a rollback, and what they still notice."""

from __future__ import annotations

from contextlib import nullcontext
from datetime import timedelta
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from cw_snapshot.coordinator.cluster import agents
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.node.jobs import rollback_trees
from cw_snapshot.coordinator.protocol.messages.surveys import PresenceSummary
from cw_snapshot.coordinator.records.jobs.rollback_marks import mark_stayed, order_rollback
from cw_snapshot.coordinator.records.jobs.standbys import Standby, StandbyRegistry
from cw_snapshot.coordinator.recovery import container_rollback
from cw_snapshot.coordinator.recovery.container_rollback import ContainerRollback
from cw_snapshot.coordinator.standby.gathering import StandbyGatherer
from cw_snapshot.coordinator.standby.rendezvous import ContainersIncompleteError
from cw_snapshot.coordinator.standby.waiting import recovery_steps, spare, stay
from cw_snapshot.coordinator.standby.waiting.arrival import ArrivalWatch
from tests.support.coordinator.container_answers import OWNER, answer, tree, waiting
from tests.support.coordinator.scripted_agents import ScriptedAgents

NODES = ["n1", "n2", "n3", "n4"]


def killed(number, **fields):
    return tree(number, **{"state": "ended", "exit_code": 137, "standby": "8-1", "order": {}} | fields)


@pytest.fixture
def cluster(monkeypatch):
    """Rank 0 waits, rank 1 does not yet, rank 2 is lost, and n4 has a spare."""
    cluster = ScriptedAgents(*NODES)
    cluster.answers = {
        "n1": answer(killed(0), waiting=[waiting("n1", 0)]),
        "n2": answer(killed(1)),
        "n3": answer(tree(2, state="lost", standby="")),
        "n4": answer(waiting=[waiting("n4", 3)]),
    }
    monkeypatch.setattr(agents, "DIRECT_NODES", 2)
    monkeypatch.setattr(container_rollback, "marked_off", lambda *_: set())
    for module in (spare, stay):
        monkeypatch.setattr(module, "cluster_of", lambda _: cluster)
    return cluster


@pytest.fixture
def caller():
    caller = MagicMock(job="a", place="n1/8-1", late_trees=(), is_busy=lambda: False)
    caller.request = MagicMock(trees=3, lease=None, wait=timedelta(hours=1))
    caller.container = SimpleNamespace(owner=OWNER, namespace="")
    caller.records.cluster.find.return_value = None
    caller.standby = Standby.from_json(waiting("n1", 0))
    caller.standbys.pop_answer.return_value = None
    return caller


def gathered(caller):
    return StandbyGatherer(caller).gather(caller.standby).nodes


def asked_in_vain(caller, cluster):
    cluster.calls.clear()
    with pytest.raises(ContainersIncompleteError):
        gathered(caller)
    return sorted(node for node, *_ in cluster.calls)


@pytest.mark.parametrize(
    ("news", "nodes"),
    [
        pytest.param(answer(killed(1), waiting=[waiting("n2", 1)]), ["n1", "n2", "n4"], id="it waits"),
        pytest.param(answer(killed(1, standby="")), ["n1", "n3", "n4"], id="it has gone"),
        pytest.param(answer(killed(1, order={"broken": ["n2"]})), ["n1", "n3", "n4"], id="it is broken"),
    ],
)
def test_tree_0_asks_only_a_late_standby_until_there_is_news(caller, cluster, news, nodes):
    cluster.answers["n3"]["waiting"] = [waiting("n3", 1)]
    assert [asked_in_vain(caller, cluster) for _ in range(3)] == [NODES, ["n2"], ["n2"]]
    cluster.answers["n2"] = news
    assert gathered(caller) == nodes


@pytest.mark.parametrize(
    ("first", "seconds", "surveys"),
    [
        (killed(0), 170, False),
        (killed(0), 190, True),
        (killed(0, standby=""), 0, True),
        (killed(0, owner="uid:8"), 0, True),
        (killed(1), 0, True),
        (tree(0), 0, True),
    ],
)
def test_a_spare_leaves_the_surveys_to_a_tree_0_that_stays(
    monkeypatch, caller, cluster, first, seconds, surveys
):
    shared = MagicMock(began=runtime.monotonic() - seconds)
    shared.look.return_value = PresenceSummary(
        awake=NODES, running=NODES[:3], first_nodes=["n1"], gathers=False, has_waiting_ranks=False
    )
    monkeypatch.setattr(spare, "SharedSurvey", lambda *_: shared)
    monkeypatch.setattr(spare, "describe_nodes", lambda *_: {})
    caller.standbys.hosts.return_value = NODES[:3]
    watch = spare.SpareWatch(caller, 0)
    assert watch.look(1) is spare.ObservedJobState.RUNS
    cluster.answers["n1"] = answer(first)
    shared.look.return_value = None
    assert watch.look(1) is (None if surveys else spare.ObservedJobState.GATHERS)


@pytest.mark.parametrize(("trees", "is_ordered", "looks"), [(3, True, 0), (3, False, 1), (2, True, 1)])
def test_ended_survivors_pause_before_they_look(
    monkeypatch, tmp_path, caller, cluster, trees, is_ordered, looks
):
    caller.request.trees = trees
    caller.stayed.record.status = tmp_path / "status"
    mark_stayed(caller.stayed.record)
    if is_ordered:
        order_rollback(caller.stayed.record, {"no_replay": ""})
    shared = SimpleNamespace(look=MagicMock(return_value=None), is_surveyor=True)
    look_once(monkeypatch, caller, shared)
    assert shared.look.call_count == looks


def look_once(monkeypatch, caller, shared):
    """Run the watch in this thread, until its first pause. Return the standbys that it has woken."""
    woken = []
    monkeypatch.setattr(stay, "SharedSurvey", lambda *_: shared)
    monkeypatch.setattr(stay, "wake", lambda _, place: woken.append(place))
    monkeypatch.setattr(runtime, "new_event", MagicMock())
    monkeypatch.setattr(runtime, "start_thread", lambda work, **_: work())
    with stay.watch_for_loss(caller, MagicMock()):
        return woken


@pytest.mark.parametrize(("trees", "woken"), [(2, ["n4/8-1"]), (3, [])])
def test_a_new_standby_wakes_the_surveyor_unless_the_job_is_large(monkeypatch, caller, cluster, trees, woken):
    caller.request.trees = trees
    caller.stayed = None
    shared = SimpleNamespace(look=lambda *_: None, is_surveyor=False, surveyor="n4/8-1")
    assert look_once(monkeypatch, caller, shared) == woken


@pytest.mark.parametrize("all_wait", [True, False])
def test_the_surveyor_wakes_tree_0_once_all_wait(monkeypatch, caller, cluster, all_wait):
    monkeypatch.setattr(agents, "DIRECT_NODES", 3)
    if all_wait:
        cluster.answers["n2"] = answer(killed(1), waiting=[waiting("n2", 1)])
    shared = SimpleNamespace(look=lambda _cluster, survey, _pause: survey(), is_surveyor=True)
    assert look_once(monkeypatch, caller, shared) == ["n1/8-1"] * all_wait


def test_a_wake_ends_one_wait(tmp_path, caller):
    caller.key = "8-1"
    caller.standbys = StandbyRegistry(tmp_path)
    caller.own_tree.return_value = None
    arrival = ArrivalWatch(caller)
    rollback_trees.wake("n1", Settings(tmp_path), {"standby": "8-1"})
    assert not arrival.wait(3600)
    assert arrival.is_woken and arrival.look_now.is_set()
    assert not arrival.wait(0) and not arrival.is_woken


def test_a_look_is_one_round_once_the_survivors_are_ended(caller, cluster):
    assert stay._survey_and_act(caller)["first_replacement"] == "n4/8-1"
    assert len(cluster.calls) == len(NODES)


@pytest.mark.parametrize("lacking", ["", "spare", "snapshot"])
@pytest.mark.parametrize("rival", ["", "restores", "has restored"])
def test_a_rivals_restore_is_neither_killed_nor_an_obstacle(monkeypatch, caller, cluster, lacking, rival):
    def is_restoring(*_):
        if rival == "has restored":
            cluster.answers["n3"] = answer(tree(2))
        return rival == "restores"

    cluster.answers |= {"n1": answer(tree(0)), "n2": answer(tree(1))}
    if lacking == "spare":
        cluster.answers["n4"] = answer()
    offer = SimpleNamespace(commit=SimpleNamespace(nodes=NODES[:3]))
    offered = SimpleNamespace(snapshots=[] if lacking else [offer], outdated=False, notes=[], repository=None)
    end_survivors = MagicMock(return_value=None)
    monkeypatch.setattr(ContainerRollback, "is_restoring", is_restoring)
    monkeypatch.setattr(recovery_steps, "own_snapshots", lambda *_: nullcontext(offered))
    monkeypatch.setattr(recovery_steps, "has_hook", lambda _: False)
    monkeypatch.setattr(recovery_steps.StandbyRecoverySteps, "_check_files", lambda *_: None)
    monkeypatch.setattr(recovery_steps.audit, "action", lambda *_, **__: nullcontext())
    monkeypatch.setattr(recovery_steps.StandbyRecoverySteps, "end_survivors", end_survivors)
    assert bool(stay._survey_and_act(caller)["obstacle"]) == bool(lacking and not rival)
    assert end_survivors.called == (not lacking and not rival)
