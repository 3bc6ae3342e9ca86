"""One standby surveys and the others are told, whoever fails."""

from __future__ import annotations

from unittest.mock import MagicMock

import pytest

from cw_snapshot.coordinator.cluster.agents import NodeUnreachableError
from cw_snapshot.coordinator.cluster.shared_survey import SharedSurvey, arbiters_among
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.messages.surveys import NoticeSummary
from cw_snapshot.coordinator.protocol.wire.agent_pb2 import NodeFacts
from cw_snapshot.coordinator.standby import peers
from cw_snapshot.coordinator.standby.waiting import spare, stay
from cw_snapshot.errors.versions import VersionDiffersError
from tests.support.coordinator.arbiters import Arbiters, caller_on

PAUSE = 5
SILENT = NodeUnreachableError(node="n1", address="n1:1", why="timeout")


@pytest.fixture
def cluster(monkeypatch):
    return Arbiters(monkeypatch)


def standby(cluster, node, *conditions, **who):
    """Return a function that looks once, and returns the node whose survey it has got."""
    shared = SharedSurvey(caller_on(node, **who), NoticeSummary, *conditions)

    def look(meanwhile=lambda: None):
        cluster.sleep(0.125)
        summary = shared.look(cluster, lambda: meanwhile() or {"forwarded": True, "by": node}, PAUSE)
        return summary and summary["by"]

    return look


def test_the_first_keeps_the_turn_and_the_others_get_each_survey_once(cluster):
    first, second = (standby(cluster, node) for node in ("n2", "n3"))
    for _ in range(5):
        assert [first(), second(), second()] == ["n2", "n2", None]
        cluster.sleep(PAUSE)
        assert second() is None
    assert set(cluster.asked) == {"n1"}


def test_a_survey_that_began_before_a_standby_waited_is_not_for_it(cluster):
    late = []
    first = standby(cluster, "n2")
    first(lambda: cluster.sleep(1) or late.append(standby(cluster, "n3")))
    assert [late[0](), first(), late[0]()] == [None, "n2", "n2"]


def test_another_takes_over_from_a_surveyor_that_has_gone(cluster):
    first, second = (standby(cluster, node) for node in ("n2", "n3"))
    first()
    cluster.sleep(PAUSE + 2)
    assert [second(), first()] == ["n3", "n3"]


def test_another_takes_over_from_a_surveyor_that_hangs(cluster):
    def hang():
        cluster.sleep(9)
        assert second() is None
        cluster.sleep(2)
        assert second() == "n3"

    first, second, third = (standby(cluster, node) for node in ("n2", "n3", "n4"))
    first(hang)
    assert third() == "n3"  # the late report has not replaced the newer one


def test_a_surveyor_that_fails_gives_up_the_turn(cluster):
    with pytest.raises(NodeUnreachableError):
        standby(cluster, "n2")(MagicMock(side_effect=SILENT))
    assert standby(cluster, "n3")() == "n3"


def test_arbiters_that_are_silent_or_off_are_passed_over(cluster):
    cluster.errors["n1"] = SILENT
    cluster.off = {"n4"}
    first, second = (standby(cluster, node) for node in ("n2", "n3"))
    assert [first(), second(), first(), second()] == ["n2"] * 4
    assert [node for node in cluster.asked if node != "n7"] == ["n1", "n1"]


def test_a_large_clusters_arbiter_is_none_of_its_first_nodes():
    assert arbiters_among([f"n{number}" for number in range(2048)]) == ["n22", "n705", "n1388"]


@pytest.mark.parametrize(
    ("trees", "answer", "surveys"),
    [
        (129, NodeFacts(restores=["r"]), 0),
        (128, NodeFacts(restores=["r"]), 2),
        (129, NodeFacts(), 2),
        (129, SILENT, 2),
    ],
)
def test_a_large_job_is_not_surveyed_during_its_restore(monkeypatch, trees, answer, surveys):
    caller = MagicMock(stayed=None)
    caller.request.trees = trees
    caller.standbys.pop_answer.return_value = None
    caller.standbys.hosts.return_value = []
    shared = MagicMock()
    shared().look.return_value = None
    for module in (spare, stay):
        monkeypatch.setattr(module, "SharedSurvey", shared)
        monkeypatch.setattr(module, "cluster_of", MagicMock())
    monkeypatch.setattr(peers, "describe_nodes", lambda *_: {"n1": answer})
    # The watch looks once, in this thread.
    monkeypatch.setattr(runtime, "new_event", MagicMock())
    monkeypatch.setattr(runtime, "start_thread", lambda work, **_: work())
    with stay.watch_for_loss(caller, MagicMock()):
        sight = spare.SpareWatch(caller, 0).look(PAUSE)
    assert shared().look.call_count == surveys
    assert sight is (None if surveys else spare.ObservedJobState.GATHERS)


def test_if_all_arbiters_refuse_each_surveys(cluster):
    cluster.errors = dict.fromkeys(cluster.nodes, VersionDiffersError(versions={"n1": "1"}, ours="2"))
    assert [standby(cluster, node)() for node in ("n2", "n3")] == ["n2", "n3"]


def test_other_jobs_owners_and_conditions_share_nothing(cluster):
    others = [standby(cluster, "n3", job="b"), standby(cluster, "n3", owner="b"), standby(cluster, "n3", 1)]
    standby(cluster, "n2")()
    assert [look() for look in others] == ["n3"] * 3


def test_an_arbiter_forgets_jobs_that_have_gone(cluster):
    standby(cluster, "n2")()
    cluster.sleep(2 * deadlines.SURVEY_KEPT.total_seconds())
    standby(cluster, "n2", job="b")()
    assert [job for job, _ in cluster.turns["n1"]] == ["b"]


def test_of_all_containers_with_a_notice_one_forwards_it(cluster, monkeypatch):
    notify = MagicMock(return_value={"forwarded": True})
    monkeypatch.setattr(peers, "cluster_of", lambda _: cluster)
    monkeypatch.setattr(peers, "_notify_first_tree", notify)
    for caller in map(caller_on, cluster.nodes):
        assert peers.forward_notice(caller, SharedSurvey(caller, NoticeSummary), PAUSE)
    assert notify.call_count == 1
