"""A policy's `same_step` reaches the start of a job, and a job that would lose steps is reported."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.policy.config.rules import RunningJob
from cw_snapshot.coordinator.policy.jobs.obstacles import same_step_obstacles
from cw_snapshot.coordinator.policy.jobs.starts import mirror_policy, same_step_policy
from tests.support.coordinator.runner import POLICY, World
from tests.support.coordinator.ward import rules_with

FIRST_WINS = """\
version: 1
defaults: {schedule: {every: 1d}, same_step: true}
policies:
  - {name: sharded, selector: {labels: {kind: fsdp}}, same_step: false}
  - {name: pods, selector: {scheduler: kubernetes, pod_labels: {team: a}}}
  - {name: models, selector: {job_id: "llama-*"}}
"""


def run_once(world: World, policy: str) -> None:
    world.file.write_text(policy)
    looks = world.looks
    # A look is counted when its poll begins. Only the next look shows that this poll has ended.
    world.run(lambda _: world.until(lambda: world.looks > looks + 1))


def test_a_start_follows_the_file_that_a_runner_has_read_last(tmp_path: Path) -> None:
    world, settings = World(tmp_path), Settings(tmp_path)
    assert same_step_policy(settings, "llama-1", {}) == ""
    run_once(world, FIRST_WINS)
    assert same_step_policy(settings, "llama-1", {}) == "models"
    assert same_step_policy(settings, "llama-1", {"kind": "fsdp"}) == ""
    assert same_step_policy(settings, "llama-1", {}, namespace="ml") == "", "its pod is not known yet"
    assert same_step_policy(settings, "other", {}) == ""
    run_once(world, POLICY)
    assert same_step_policy(settings, "llama-1", {}) == ""


def test_a_mirror_implies_the_hook_unless_a_policy_turns_that_off(tmp_path: Path) -> None:
    settings = Settings(tmp_path)
    run_once(World(tmp_path), FIRST_WINS.replace("same_step: true", "mirror: 2G"))
    assert same_step_policy(settings, "llama-1", {}) == "models"
    assert mirror_policy(settings, "llama-1", {}) == 2 << 30
    assert mirror_policy(settings, "llama-1", {"kind": "fsdp"}) == 0


@pytest.mark.parametrize("damage", ["{", "[]", '{"policies": [{"selector": {"job": 1}}]}'])
def test_a_damaged_copy_keeps_no_job_from_starting(tmp_path: Path, damage: str) -> None:
    run_once(World(tmp_path), FIRST_WINS)
    (tmp_path / "policy/starts/same-step.json").write_text(damage)
    assert same_step_policy(Settings(tmp_path), "llama-1", {}) == ""
    run_once(World(tmp_path), FIRST_WINS)
    assert same_step_policy(Settings(tmp_path), "llama-1", {}) == "models"


def test_a_job_that_would_lose_steps_is_reported(tmp_path: Path) -> None:
    world = World(tmp_path)
    world.jobs = [RunningJob("llama-1", 0, 0.0, nodes=2, hosts=("n1", "n2"))]
    run_once(world, FIRST_WINS)
    assert any("(not-same-step): it runs without `--same-step`" in line for line in world.told)

    job, rules = replace(world.jobs[0], labels={"same-step": "on"}), rules_with("same_step: true")
    assert same_step_obstacles(job, rules) == []
    (obstacle,) = same_step_obstacles(replace(job, no_replay="rank 0: train.py:7"), rules)
    assert "train.py:7" in obstacle.message
