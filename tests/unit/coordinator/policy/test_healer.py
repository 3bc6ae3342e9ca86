"""Which jobs the healer watches, and what it does when its own parts fail."""

import asyncio
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.policy.config.parser import parse_policy
from cw_snapshot.coordinator.policy.config.rules import RunningJob
from cw_snapshot.coordinator.policy.healing import healer as healer_module
from cw_snapshot.coordinator.policy.healing import pods
from cw_snapshot.coordinator.policy.healing.healer import Healer
from cw_snapshot.coordinator.records.leader import NotLeaderError
from cw_snapshot.errors import UsageError
from tests.support.coordinator.ward import Ward


@pytest.fixture
def ward(tmp_path):
    ward = Ward(tmp_path)
    ward.wait()
    return ward


@pytest.fixture
def healer(ward, tmp_path):
    healer = Healer(Settings(state_dir=tmp_path), ward.supervisor.context)
    policy = "{version: 1, policies: [{name: p, selector: {job_id: other}, schedule: {every: 1h}}]}"
    healer.set_policy(parse_policy(policy, Path("p.yaml")), Mock())
    return healer


def test_a_job_that_no_policy_selects_is_released_and_then_forgotten(ward, healer):
    asyncio.run(healer._update_supervisors())
    assert (ward.supervisor.is_active, ward.supervisor.released) == (False, True)
    ward.close = Mock()
    asyncio.run(healer._supervise(ward.supervisor))
    ward.close.assert_called_once()
    assert not healer.active
    asyncio.run(healer._update_supervisors())
    ward.restart()
    assert not ward.supervisor.state.watches(0)


def test_a_recovery_under_way_outlasts_the_runners_end(ward, healer, monkeypatch):
    monkeypatch.setattr(healer, "_update_supervisors", AsyncMock())

    async def end_runner() -> bool:
        running = asyncio.create_task(healer.run(Mock()))
        await asyncio.sleep(0)
        recovery = asyncio.create_task(asyncio.sleep(0.01))
        healer._tasks.add(recovery)
        running.cancel()
        await asyncio.wait([running])
        return recovery.done()

    assert asyncio.run(end_runner())
    assert not ward.supervisor.is_active


@pytest.mark.parametrize("damage", [("policy-healing/1", "policy-healing/9"), ('"chart"', '"other"')])
def test_an_unreadable_history_spends_the_hours_migrations(ward, healer, tmp_path, damage):
    path = tmp_path / "policy/healing/j.json"
    path.write_text(path.read_text().replace(*damage))
    healer._new_supervisor("j", ward.rules, Mock())
    assert "not migrated for an hour" in ward.log[-1]
    ward.restart()
    assert len(ward.supervisor.state.moves) == ward.rules.migrate.per_hour


@pytest.mark.parametrize(("incarnation", "begun", "healed_at"), [(1, 50.5, 50), (1, 52, None), (2, 40, None)])
def test_an_earlier_jobs_recovery_causes_no_take(ward, healer, incarnation, begun, healed_at):
    ward.supervisor.state = replace(ward.supervisor.state, healed=(1, 50))
    assert healer.healed_at(Mock(id="j", incarnation=incarnation, begun=begun)) == healed_at


def test_the_runner_gets_what_the_watch_knows(ward, healer):
    ward.is_watched = lambda _: True
    ward.findings = lambda _: ["finding"]
    other = replace(ward.job, id="other")
    assert [healer.sees_running(job) for job in (ward.job, other)] == [True, False]
    assert [healer.seen_findings(job) for job in (ward.job, other)] == [["finding"], []]


def test_a_loop_outlives_its_errors_and_announces_them_again_after_a_calm_hour(ward, monkeypatch, caplog):
    monkeypatch.setattr(asyncio, "sleep", AsyncMock())
    wake = asyncio.Event()
    script = [(1, KeyError()), (1, KeyError()), (1, None), (3601, KeyError()), (1, UsageError(what="last"))]
    obstacles = []

    async def step():
        obstacles.append([obstacle.action for obstacle in ward.supervisor.obstacles])
        seconds, error = script.pop(0)
        ward.time += seconds
        ward.supervisor.is_active = bool(script)
        wake.set()
        if error:
            raise error

    asyncio.run(healer_module._repeat(ward.supervisor, step, "sick node", wake))
    assert ward.events() == ["internal", "internal", "usage"]
    assert obstacles == [[], ["migrate"], ["migrate"], [], ["migrate"]]
    assert asyncio.sleep.await_count == 4
    assert "unexpected KeyError" in caplog.text


def test_a_former_leader_sends_neither_a_loss_nor_its_end(ward):
    supervisor = ward.supervisor
    supervisor.lost = ["b"]
    supervisor.announce_loss(["b"], [])
    supervisor.context.state_store.documents = Mock(
        **{"confirm.side_effect": NotLeaderError.__new__(NotLeaderError)}
    )
    ward.send_event = AsyncMock()
    asyncio.run(healer_module._send_events(supervisor))
    asyncio.run(healer_module._resolve_unrecorded_loss(supervisor))
    ward.send_event.assert_not_called()


@pytest.mark.parametrize(("released", "tainted"), [(True, False), (False, True), (False, False)])
def test_only_the_leader_settles_abandoned_pods_and_logs_each_once(monkeypatch, released, tainted):
    settle = Mock(side_effect=lambda _settings, _api, log: log("settled"))
    monkeypatch.setattr("cw_snapshot.coordinator.operations.migration.pods.settle_abandoned", settle)
    monkeypatch.setattr(pods, "kubernetes_api", Mock())
    monkeypatch.setattr(pods.left_nodes, "remove_expired", Mock())
    monkeypatch.setattr(pods.ReleasedPod, "find", lambda _, cached: cached and released)
    monkeypatch.setattr(pods, "tainted_nodes", lambda _, cached: cached and tainted)
    monkeypatch.setattr(asyncio, "sleep", AsyncMock(side_effect=[None, None, EOFError]))
    log = []
    with pytest.raises(EOFError):
        asyncio.run(pods.PodHealing(Mock(), log.append).sweep(Mock(side_effect=[True, False, True])))
    assert (settle.call_count, log) == ((2, ["settled"]) if released or tainted else (0, []))
    assert pods.left_nodes.remove_expired.call_count == 2


def test_an_obstacle_is_posted_on_the_jobs_pod(ward, healer, monkeypatch):
    monkeypatch.setattr(pods, "kubernetes_api", Mock())
    monkeypatch.setattr(pods, "post_event", Mock())
    monkeypatch.setattr(pods.PodTracker, "annotate", lambda _, jobs, _log: jobs)
    monkeypatch.setattr(pods.PodTracker, "drained", lambda *_: {})
    healer.pods.annotate([RunningJob("j", 0, 0, {pods.POD_LABEL: "pod-0"}, namespace="team")])
    ward.unread = {"a"}
    ward.wait(times=2)
    assert [call.args[1:3] for call in pods.post_event.mock_calls] == [("team", "pod-0")]
