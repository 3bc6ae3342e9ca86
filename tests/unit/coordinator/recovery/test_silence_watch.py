"""Nodes that were counted as dead are asked until they answer (P10)."""

from __future__ import annotations

from datetime import timedelta
from unittest.mock import ANY, MagicMock

import pytest

from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.records.jobs import running_findings
from cw_snapshot.coordinator.records.jobs.local import JobStore, tree_store
from cw_snapshot.coordinator.recovery import silence_watch
from cw_snapshot.coordinator.recovery.silence_watch import assuming_dead
from cw_snapshot.errors import UsageError
from tests.support.coordinator.index import record_of
from tests.support.coordinator.scripted_agents import ScriptedAgents


@pytest.fixture
def agents(monkeypatch):
    agents = ScriptedAgents("n1", "n2", "n3")
    monkeypatch.setattr(Cluster, "load", lambda _: agents)
    return agents


def assume(state_dir, *nodes):
    with assuming_dead(state_dir, "job", "uid:0", nodes):
        pass


def asked(state_dir, agents):
    """Return the nodes that n3 asks in one round."""
    agents.calls.clear()
    silence_watch.ask_silent_nodes(Settings(state_dir, cluster=state_dir / "cluster.json"), "n3")
    return sorted(call[0] for call in agents.calls)


def test_without_silent_nodes_nothing_is_written_and_no_cluster_is_needed(tmp_path):
    assume(tmp_path)
    silence_watch.ask_silent_nodes(Settings(tmp_path), "n3")
    assert not [*tmp_path.iterdir()]


def test_each_node_is_asked_until_it_answers(tmp_path, agents):
    assume(tmp_path, "n1", "n2", "removed")
    agents.answers["n1"] = {"ended": []}
    assert [asked(tmp_path, agents) for _ in range(2)] == [["n1", "n2"], ["n2"]]
    question = {"jobs": [{"job": "job", "owner": "uid:0", "before": ANY}], "successor": "n3"}
    assert agents.calls == [("n2", "end-older-copies", question)]
    agents.nodes["removed"] = ""
    agents.answers = {node: {"ended": []} for node in agents.nodes}
    assert asked(tmp_path, agents) == ["n2", "removed"]
    assert not [*tmp_path.rglob("*.json")]


def test_a_start_that_fails_ends_no_older_copy_but_one_that_is_killed_does(tmp_path, agents, monkeypatch):
    with pytest.raises(UsageError), assuming_dead(tmp_path, "job", "uid:0", ["n1"]):
        assert not asked(tmp_path, agents)
        raise UsageError(what="the restore has failed")
    with assuming_dead(tmp_path, "job", "uid:0", ["n2"]):
        monkeypatch.setattr(silence_watch, "process_alive", lambda *_: False)
        assert asked(tmp_path, agents) == ["n2"]


def test_a_start_may_fail_and_exit_while_its_file_is_read(tmp_path, agents, monkeypatch):
    monkeypatch.setattr(silence_watch, "process_alive", lambda *_: next(tmp_path.rglob("*.json")).unlink())
    with assuming_dead(tmp_path, "job", "uid:0", ["n1"]):
        assert not asked(tmp_path, agents)


def test_a_damaged_file_hides_no_other(tmp_path, agents):
    assume(tmp_path, "n1")
    next(tmp_path.rglob("*.json")).with_name("other.1.json").write_text("{")
    assert asked(tmp_path, agents) == ["n1"]


@pytest.mark.parametrize(("days", "runs", "kept"), [(6, False, True), (8, False, False), (8, True, True)])
def test_a_node_is_forgotten_after_a_week_unless_the_job_runs(
    tmp_path, agents, monkeypatch, days, runs, kept
):
    store = JobStore(tmp_path)
    store.save(record_of(store, "job", runs=runs))
    assume(tmp_path, "n1")
    later = runtime.now() + timedelta(days=days)
    monkeypatch.setattr(runtime, "now", lambda: later)
    assert [asked(tmp_path, agents) for _ in range(2)] == [["n1"], ["n1"] * kept]


@pytest.mark.parametrize("runs", [False, True])
def test_a_copy_that_was_ended_is_reported(tmp_path, agents, caplog, runs):
    store = tree_store(tmp_path, 0)
    record = record_of(store, "job", runs=runs)
    store.save(record)
    assume(tmp_path, "n1", "n2")
    agents.answers = {"n1": {"ended": ["job"]}, "n2": {"ended": ["other"]}}
    asked(tmp_path, agents)
    assert [finding.code for finding in running_findings.of_tree(record)] == ["ran-twice"] * runs
    assert [f"{node} was counted as dead" in caplog.text for node in ("n1", "n2")] == [True, False]


def test_the_watch_outlasts_errors_and_warns_once_of_each(monkeypatch, caplog):
    rounds = [OSError("a"), OSError("a"), OSError("b"), SystemExit]
    monkeypatch.setattr(silence_watch, "ask_silent_nodes", MagicMock(side_effect=rounds))
    monkeypatch.setattr(silence_watch, "log_unexpected", MagicMock())
    monkeypatch.setattr(runtime, "start_thread", lambda work, name: work())
    monkeypatch.setattr(runtime, "sleep", MagicMock(side_effect=[None] * 4))
    with pytest.raises(SystemExit):
        silence_watch.start_watch(None, "n3")
    assert [message[-1] for message in caplog.messages] == ["a", "b"]
    assert (runtime.sleep.call_count, silence_watch.log_unexpected.call_count) == (4, 3)
