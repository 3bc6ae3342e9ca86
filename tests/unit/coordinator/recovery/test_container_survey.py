"""What a rollback makes of the nodes' answers, when it refuses, and whom it marks and kills."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from types import SimpleNamespace
from unittest.mock import MagicMock, Mock

import pytest

from cw_snapshot.coordinator.cluster.agents import NodeUnreachableError
from cw_snapshot.coordinator.records.jobs.storage.directory import DirectoryJobDocuments
from cw_snapshot.coordinator.records.jobs.storage.shared import SharedJobDocuments
from cw_snapshot.coordinator.recovery import container_rollback
from cw_snapshot.coordinator.recovery.container_rollback import ContainerRollback
from cw_snapshot.errors import CwError
from tests.support.coordinator.container_answers import OWNER, answer, tree, waiting
from tests.support.coordinator.index import on_nodes
from tests.support.coordinator.scripted_agents import ScriptedAgents


@pytest.fixture
def off(monkeypatch):
    marked = set()
    monkeypatch.setattr(container_rollback, "marked_off", lambda _, nodes: marked & {*nodes})
    return marked


@pytest.fixture
def agents():
    """Rank 0 runs, rank 1 has failed and stays, rank 2 is lost, and n4 has a spare."""
    agents = ScriptedAgents("n1", "n2", "n3", "n4", "n5")
    agents.answers = {
        "n1": answer(tree(0)),
        "n2": answer(tree(1, state="ended", exit_code=1)),
        "n3": answer(tree(2, state="lost", standby="")),
        "n4": answer(waiting=[waiting("n4", 3)]),
        "n5": answer(),
    }
    return agents


@pytest.fixture
def rollback(agents, off):
    jobs = SimpleNamespace(is_current=lambda _: True, find={}.get, open_migration={}.get)
    return ContainerRollback("a", OWNER, 3, None, jobs, agents)


def planned(rollback):
    return {number: standby.node for number, standby in rollback.plan(rollback.survey()).items()}


def refusal(rollback):
    with pytest.raises(CwError) as raised:
        planned(rollback)
    return raised.value.code, raised.value.evidence


def test_nodes_that_are_off_or_left_out_are_not_asked(rollback, agents, off):
    off.add("n3")
    del agents.answers["n5"]
    survey = rollback.survey(without=["n4"])
    assert (survey.awake, survey.silent, [*survey.errors]) == (["n1", "n2"], ["n3", "n4", "n5"], ["n5"])


def test_one_node_is_enough_for_a_migration_a_rescue_or_a_used_number(rollback, agents):
    survey = rollback.survey()
    assert (survey.migrating, survey.rescuing, survey.unused) == (False, False, 0)
    agents.answers["n2"] |= {"migrating": True, "rescuing": True, "unused": 9}
    survey = rollback.survey()
    assert (survey.migrating, survey.rescuing, survey.unused) == (True, True, 9)


def test_other_owners_and_sizes_are_not_seen(rollback, agents):
    before = rollback.survey()
    strangers = [waiting("n5", 2, owner="uid:8"), waiting("n5", 2, trees=4)]
    agents.answers["n5"] = answer(tree(2, owner="uid:8"), waiting=strangers)
    assert rollback.survey() == before


@pytest.mark.parametrize(
    ("incarnation", "stop_asked", "stopped"), [(3, True, True), (2, True, False), (3, False, False)]
)
def test_only_a_stop_of_this_incarnation_counts(rollback, incarnation, stop_asked, stopped):
    record = SimpleNamespace(id="a", may_run_on=[], incarnation=incarnation, stop_asked=stop_asked)
    rollback.jobs.find = lambda _: record
    assert rollback.survey().stopped == stopped


@pytest.mark.parametrize(
    ("shared", "outage", "suspects"),
    [(True, None, ["n3"]), (False, None, ["n3", "n5"]), (True, "away", ["n3", "n5"])],
)
def test_only_a_shared_record_rules_a_silent_node_out(rollback, agents, tmp_path, shared, outage, suspects):
    del agents.answers["n3"], agents.answers["n5"]
    rollback.jobs.find = lambda _: on_nodes("a", nodes=["n1", "n2", "n3"])
    documents = SharedJobDocuments(Mock(), tmp_path) if shared else DirectoryJobDocuments(tmp_path)
    documents.outage = lambda _: outage
    rollback.jobs.is_current = documents.is_current
    assert rollback.survey().loss.suspects == suspects


def test_a_silent_node_needs_a_mark_a_lease_or_the_users_word(rollback, agents, off):
    def with_lease_over_on(dead):
        return replace(rollback, lease=SimpleNamespace(has_run_out_on=lambda node, _: node == dead))

    del agents.answers["n3"]
    unproven = (container_rollback.DeathUnprovenError.code, [rollback.survey().errors["n3"].message])
    assert refusal(rollback) == refusal(with_lease_over_on("n5")) == unproven
    assert planned(with_lease_over_on("n3")) == {2: "n4"}
    assert planned(replace(rollback, declared={"dead": ["n3"]})) == {2: "n4"}
    off.add("n3")
    assert planned(rollback) == {2: "n4"}


def test_kubernetes_is_asked_once_and_its_doubt_is_shown(rollback, agents, monkeypatch):
    ask = MagicMock(side_effect=lambda survey, *_: (survey, {"n3": "it is Ready"}))
    monkeypatch.setattr(container_rollback, "ask_kubernetes", ask)
    with pytest.raises(CwError, match="n3: it is Ready"):
        rollback.require_proof(rollback.with_proofs(rollback.survey(without=["n3"])))
    assert ask.call_count == 1


@pytest.mark.parametrize(
    ("fields", "why"),
    [
        ({"state": "ended", "exit_code": 0}, "rank 0 has exited with 0 on n1"),
        ({"standby": "", "trees": 0}, "rank 0 on n1 has no --stay"),
        ({"trees": 4}, "rank 0 on n1 has --nnodes 4"),
    ],
)
def test_every_survivor_must_be_able_to_stay(rollback, agents, fields, why):
    agents.answers["n1"] = answer(tree(0, **fields))
    assert refusal(rollback) == ("containers-cannot-stay", [why])


def test_a_job_without_containers_is_not_rolled_back(rollback, agents):
    agents.answers |= {"n1": answer(), "n2": answer()}
    assert refusal(rollback) == ("containers-cannot-stay", ["no container is left that has run the job"])
    assert not rollback.survey().stopped


@pytest.mark.parametrize(
    ("standbys", "declared", "chosen"),
    [
        ([("n4", 3), ("n5", 2)], None, {2: "n5"}),
        ([("n5", 2), ("n4", 2)], None, {2: "n4"}),
        ([("n3", 1), ("n4", 4), ("n5", 3)], None, {2: "n5"}),
        ([("n4", 3), ("n5", 4)], {"spares": ["n5"]}, {2: "n5"}),
        ([("n1", 0), ("n4", 3), ("n5", 4)], {"broken": ["n1"]}, {0: "n4", 2: "n5"}),
    ],
)
def test_a_lost_tree_goes_to_its_rank_or_the_lowest_spare(rollback, agents, standbys, declared, chosen):
    agents.answers["n4"] = answer(waiting=[waiting(*standby) for standby in standbys])
    assert planned(replace(rollback, declared=declared)) == chosen


def test_a_replacement_must_be_in_the_same_slurm_job(rollback, agents):
    agents.answers["n1"] = answer(tree(0, slurm_job="7"))
    agents.answers["n4"] = answer(waiting=[waiting("n4", 2, slurm_job="8"), waiting("n4", 1, slurm_job="7")])
    why = "rank 2 on n4 waits in Slurm job 8; the job runs in 7"
    assert refusal(rollback) == ("no-replacement-container", [why])


@pytest.mark.parametrize(("earlier", "kept"), [("", "new"), ("old", "old")])
def test_all_containers_are_marked_before_the_running_trees_are_killed(rollback, agents, earlier, kept):
    survey = replace(rollback, declared={"dead": ["n9"], "no_replay": earlier}).survey()
    agents.calls.clear()
    rollback.end_survivors(survey, "new")
    order = {"dead": ["n9"], "broken": [], "spares": [], "files": "", "sets_aside": False, "no_replay": kept}
    assert sorted(agents.calls[:2]) == [
        ("n1", "roll-back", {"job": "a", "incarnations": [(0, 4)], "order": order}),
        ("n2", "roll-back", {"job": "a", "incarnations": [(1, 4)], "order": order}),
    ]
    assert agents.calls[2:] == [("n1", "End", "a", 0, timedelta(), 4)]


def test_nothing_is_killed_if_a_mark_fails(rollback, agents):
    survey = rollback.survey()
    del agents.answers["n2"]
    with pytest.raises(NodeUnreachableError):
        rollback.end_survivors(survey)
    assert "End" not in [call[1] for call in agents.calls]


def test_a_node_that_has_fallen_silent_may_be_restoring(rollback, agents):
    survey = rollback.survey(without=["n5"])
    agents.answers = dict.fromkeys(survey.awake, SimpleNamespace(restores=[]))
    assert not rollback.is_restoring(survey)
    agents.answers["n2"] = SimpleNamespace(restores=["operation"])
    assert rollback.is_restoring(survey)
    del agents.answers["n2"]
    assert rollback.is_restoring(survey)


def test_only_running_trees_are_rescued(rollback, monkeypatch):
    recovery = MagicMock()
    monkeypatch.setattr(container_rollback, "SameStepRecovery", lambda *_: recovery)
    monkeypatch.setattr(container_rollback, "restore_bytes_of", lambda _: 5)
    reason = rollback.rescue_survivors(rollback.survey(), SimpleNamespace(snapshot="s"))
    recovery.rescue.assert_called_once_with([("n1", 0)], "s", 5)
    assert reason is recovery.report.reason
