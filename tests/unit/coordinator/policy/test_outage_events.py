"""A webhook that was told of a loss is told of its end, once."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.policy.config.parser import parse_policy
from cw_snapshot.coordinator.policy.event_text import event_text
from cw_snapshot.coordinator.policy.healing.healer import Healer
from cw_snapshot.coordinator.policy.healing.health_checker import HealthChecker
from cw_snapshot.coordinator.policy.healing.liveness import Liveness
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJobStore
from tests.support.coordinator.ward import Ward


@pytest.fixture
def ward(tmp_path: Path) -> Ward:
    """A job whose node b does not answer, and is not proven dead."""
    ward = Ward(tmp_path, "on_node_loss: recover")
    ward.wait()
    ward.dead = {"b"}
    ward.result = "death-unproven"
    ward.wait()
    assert ward.events(losses=True) == ["lost", "death-unproven"]
    return ward


def texts(ward: Ward) -> list[str]:
    events = [ward.supervisor.events.get_nowait() for _ in range(ward.supervisor.events.qsize())]
    return [event_text({"event": name, "job": "j", **more}).split(": ")[2] for name, _, more in events]


def test_the_agent_comes_back(ward: Ward) -> None:
    ward.dead.clear()
    ward.wait(times=3)
    assert texts(ward) == ["runs on all its nodes again"]


def test_the_next_runner_sends_what_may_not_have_been_sent(ward: Ward) -> None:
    ward.dead.clear()
    ward.wait()
    ward.restart()
    ward.supervisor.queue_unsent()
    assert texts(ward) == ["runs on all its nodes again"]


def test_the_job_ends(ward: Ward) -> None:
    ward.dead.clear()
    ward.ended = True
    ward.wait(times=3)
    assert texts(ward) == ["is no longer waiting for a recovery"]


def test_the_job_is_stopped_while_no_runner_runs(ward: Ward, monkeypatch: pytest.MonkeyPatch) -> None:
    """A stopped job is no longer listed, so no poll need see its end."""
    job = replace(ward.job, started="2026-01-01T00:00:00+00:00", stopped=True)
    ClusterJobStore(ward.folder).save(job)
    monkeypatch.setattr(HealthChecker, "liveness", lambda *_: Liveness())
    healer = Healer(Settings(ward.folder), replace(ward.supervisor.context, supervisors={}))
    executor = AsyncMock()
    policy = "{name: p, selector: {job_id: j}, schedule: {every: 1h}, on_node_loss: recover}"
    healer.set_policy(parse_policy(f"{{version: 1, policies: [{policy}]}}", Path("p.yaml")), executor)

    async def list_twice() -> None:
        await healer._update_supervisors()
        await healer._update_supervisors()
        await asyncio.gather(*healer._tasks)

    asyncio.run(list_twice())
    events = [call.args[2:] for call in executor.send_event.await_args_list]
    assert events == [("resolved", "node loss", {"nodes": ["b"], "running": False})]


def test_a_recovery_needs_no_second_event(ward: Ward) -> None:
    ward.result = "ok"
    ward.wait(times=3)
    assert ward.events() == ["healed"]


def test_an_outage_that_nobody_was_told_of_ends_in_silence(tmp_path: Path) -> None:
    ward = Ward(tmp_path, "on_node_loss: recover")
    ward.dead = {"b"}
    ward.wait()
    assert ward.supervisor.state.outage
    ward.restart()
    ward.dead.clear()
    ward.wait()
    assert ward.events(losses=True) == []
