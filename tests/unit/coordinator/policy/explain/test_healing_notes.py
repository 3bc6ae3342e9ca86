"""What `policy explain` says about healing must be what a runner does, for each kind of job."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

from cw_snapshot.coordinator.policy.config.parser import parse_policy
from cw_snapshot.coordinator.policy.config.rules import RunningJob
from cw_snapshot.coordinator.policy.explain.explanation import explain
from cw_snapshot.coordinator.policy.healing.decisions import HealingState
from cw_snapshot.coordinator.policy.healing.state_store import HealingStateStore
from cw_snapshot.coordinator.policy.jobs.obstacles import Obstacle
from cw_snapshot.coordinator.policy.jobs.state import PolicyJobState
from cw_snapshot.coordinator.policy.schedule.clocks import Instant

POLICY = """version: 1
policies:
  - {name: p, selector: {job_id: j}, schedule: {every: 1h},
     gpu: true, on_node_loss: recover, migrate: {on: [drain]}}
"""
NODES = ("a", "b")


def notes(*found: Obstacle, **job) -> str:
    store = Mock(HealingStateStore, load=lambda *_: HealingState(obstacles=list(found)))
    document, jobs = parse_policy(POLICY, Path("p.yaml")), [RunningJob("j", 0, 0, **job)]
    (told,) = explain(document, jobs, lambda _: PolicyJobState(), None, Instant(wall=1e9, ticks=9), store)
    return "\n".join(told.notes)


def test_processes() -> None:
    assert "can't migrate it (one-machine)" in notes() and "would be" not in notes()
    told = notes(hosts=NODES)
    assert "stopped and restored" in told and "from the scheduler" in told and "can't" not in told


def test_containers() -> None:
    assert "(one-container)" in notes(in_container=True)
    told = notes(Obstacle("recover", "containers-cannot-stay", "", ""), hosts=NODES, in_container=True)
    assert "can't recover it (containers-cannot-stay)" in told and "the containers that wait" in told
    assert "stopped and restored" not in told and "scheduler" not in told


def test_pods() -> None:
    told = notes(hosts=NODES, in_container=True, namespace="team")
    assert "would be migrated on drain" in told and "can't recover it (pods)" in told
    assert "would be recovered" not in told
