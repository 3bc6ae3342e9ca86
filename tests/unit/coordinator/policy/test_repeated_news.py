"""A policy says a thing once while it lasts and again when it returns, and asks no more than it must."""

from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest

from cw_snapshot.coordinator.diagnostics.links.stragglers import Straggler
from cw_snapshot.coordinator.policy.healing import recovery
from cw_snapshot.coordinator.policy.subprocesses import CommandResult
from tests.support.coordinator.ward import RECOVERED, Ward


@pytest.fixture
def ward(tmp_path):
    ward = Ward(tmp_path)
    ward.wait()
    return ward


def count(ward: Ward, text: str) -> int:
    return sum(text in line for line in ward.log)


@pytest.mark.parametrize(
    ("trouble", "text"),
    [
        ({"unread": {"a"}}, "an unhealthy node may go unnoticed (not-examined): no readings from a"),
        ({"sick": set("acdefghij")}, "j: sick: a (nic)"),
        ({"sick": set("acdefghij")}, "not migrated (no-spares)"),
        ({"sick": {"a"}, "locked": True}, "the migration waits"),
        ({"dead": {"b"}, "result": "death-unproven"}, "recovering, try 1"),
        ({"dead": {"b"}, "result": "death-unproven"}, "not recovered (death-unproven)"),
        ({"check_spares": lambda *_: ["no spare x"]}, "warning: no spare x"),
    ],
)
def test_a_trouble_that_returns_is_logged_again(ward, trouble, text):
    calm = {name: getattr(ward, name) for name in trouble}
    for times in (1, 2):
        vars(ward).update(trouble)
        ward.wait(times=3)
        assert count(ward, text) == times
        vars(ward).update(calm)
        ward.wait(700, times=2)
        assert not ward.supervisor.state.obstacles


def test_a_sensor_that_flaps_within_the_window_is_no_news(ward):
    ward.wait(5000)
    for sick in ("acdefghij", "", "acdefghij"):
        ward.sick = set(sick)
        ward.wait()
    assert ward.events() == ["no-spares"]


def test_each_failed_migration_is_told(ward):
    ward.sick = set("adefghij")
    ward.result = "move-aborted"
    ward.wait(700, times=2)
    assert (count(ward, "migrating a -> c"), ward.events()) == (2, ["move-aborted"] * 2)
    assert ward.supervisor.state.counts == {"migrate:failed": 2}


@pytest.mark.parametrize(
    ("question", "times"),
    [("liveness", 60), ("check_spares", 1), ("read_spares", 6), ("rails", 6), ("straggler", 6)],
)
def test_the_questions_about_a_healthy_job_in_a_minute(ward, question, times):
    setattr(ward, question, Mock(wraps=getattr(ward, question)))
    ward.wait(1, times=60)
    assert getattr(ward, question).call_count == times


@pytest.mark.parametrize(("down_for", "times"), [(1, 6), (140, 2), (3000, 0)])
def test_a_job_that_stays_down_is_asked_ever_less(ward, down_for, times):
    ward.dead = {"b"}
    ward.result = "death-unproven"
    ward.wait(down_for)
    ward.liveness = Mock(wraps=ward.liveness)
    ward.wait(1, times=30)
    assert ward.liveness.call_count == times


def test_failed_recoveries_follow_each_other_ever_more_slowly(tmp_path):
    ward = Ward(tmp_path, "on_node_loss: recover, recover: {tries: 9, files: keep}")
    ward.wait()
    ward.dead = {"b"}
    ward.result = "restore-aborted"
    waits = []
    for _ in range(5):
        ward.wait(601)
        waits.append(recovery.decisions.retry_at(ward.supervisor.state) - ward.supervisor.ticks)
    assert waits == [10, 40, 160, 600, 600]
    assert ward.commands[-1][1][-2:] == ["--files", "keep"]


def test_a_leased_job_without_proof_gets_another_recovery_after_ten_minutes(ward):
    ward.job = replace(ward.job, lease=30)
    ward.wait(1000)
    ward.dead = {"b"}
    ward.result = "death-unproven"
    ward.wait(times=8)
    assert [time for time, _ in ward.commands] == [1200, 1900]


@pytest.mark.parametrize(("restored_from", "recoveries"), [("S", 1), ("", 0)])
def test_ranks_that_have_refused_a_replay_are_recovered(ward, monkeypatch, restored_from, recoveries):
    monkeypatch.setattr(recovery, "wants_same_step", lambda _: True)
    ward.job = replace(ward.job, restored_from=restored_from)
    ward.nodes_that_refuse_replay = lambda _: ["a"]
    ward.run_command = AsyncMock(return_value=CommandResult(0, {}))
    ward.wait()
    assert ward.run_command.await_count == recoveries


@pytest.mark.parametrize(("lost", "text"), [(None, "a rollback: why"), (0, "0 steps lost, 2 computed again")])
def test_the_line_about_a_replay(ward, monkeypatch, lost, text):
    monkeypatch.setitem(RECOVERED, "same_step", {"steps_lost": lost, "computed_steps": 2, "reason": "why"})
    monkeypatch.setitem(RECOVERED, "death_timed_by", "command")
    ward.dead = {"b"}
    ward.wait()
    assert count(ward, f"down for at least 104.0 s; {text}") == 1


def test_a_health_command_that_fails_keeps_its_last_answer(tmp_path):
    ward = Ward(tmp_path, "migrate: {on: [command], command: [check], per_hour: 0}")
    answers = [
        Mock(code=code, timed_out=False, printed=text) for code, text in [(0, "a hot"), (1, ""), (0, "")]
    ]
    ward.run_hook = AsyncMock(side_effect=answers)
    seen = []
    for _ in answers:
        ward.wait()
        codes = [obstacle.code for obstacle in ward.supervisor.obstacles]
        seen.append(([issue.evidence for issue in ward.supervisor.issues], "not-examined" in codes))
    assert seen == [(["hot"], False), (["hot"], True), ([], False)]
    assert count(ward, "the health command failed")


@pytest.mark.parametrize(("unknown_for", "migrations"), [(100, 1), (700, 0)])
def test_a_short_gap_in_the_counters_does_not_clear_a_slow_node(ward, unknown_for, migrations):
    slow = Straggler("rank", node="a")
    for verdict, seconds in [(slow, 1000), (slow, 100), (Straggler("unknown"), unknown_for), (slow, 100)]:
        ward.verdict = verdict
        ward.wait(seconds)
    assert len(ward.commands) == migrations


@pytest.mark.parametrize(
    ("drains", "sign", "option"), [(True, "nic", True), (True, "drain", False), (False, "nic", False)]
)
def test_only_a_node_that_we_have_found_sick_is_drained(tmp_path, drains, sign, option):
    ward = Ward(tmp_path, f"migrate: {{on: [nic, drain], drain_source: {str(drains).lower()}}}")
    ward.sick = {"a"}
    ward.sign = sign
    ward.wait()
    assert ("--drain" in ward.commands[0][1]) is option


@pytest.mark.parametrize(
    ("tries", "locked", "events"), [(3, False, ["interrupted"]), (3, True, []), (2, False, [])]
)
def test_a_new_runner_says_why_it_waits_long(tmp_path, tries, locked, events):
    ward = Ward(tmp_path, "on_node_loss: recover, recover: {tries: 9}")
    ward.wait()
    ward.dead = {"b"}
    ward.result = "killed"
    ward.wait(times=tries)
    ward.locked = locked
    ward.wait(10, times=2)
    assert ward.events() == events
