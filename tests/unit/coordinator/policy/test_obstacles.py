"""A job that its policy can't heal says so: once in the log, and in the metrics, `status` and the status page
for as long as that lasts.
"""

from __future__ import annotations

import asyncio
import os
from dataclasses import asdict, replace
from datetime import timedelta
from pathlib import Path

import pytest

from cw_snapshot.cli.status_page.page import render
from cw_snapshot.coordinator.admin.status.overview import read_overview
from cw_snapshot.coordinator.cluster.agents import NoClusterError
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host import caller_context
from cw_snapshot.coordinator.policy.config.rules import RunningJob
from cw_snapshot.coordinator.policy.healing import healer
from cw_snapshot.coordinator.policy.healing.health_checker import HealthReport
from cw_snapshot.coordinator.policy.healing.liveness import Liveness
from cw_snapshot.coordinator.policy.jobs.documents import SCHEDULES, LocalPolicyState
from cw_snapshot.coordinator.policy.jobs.obstacles import obstacles_of_kind
from cw_snapshot.coordinator.policy.metrics import PolicyMetrics
from cw_snapshot.coordinator.policy.runner import PolicyRunner
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, JobRecords
from cw_snapshot.coordinator.records.jobs.local import new_record, now_text
from cw_snapshot.coordinator.records.jobs.user_view import UserJobRecords
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.process.launch import LaunchedTree
from tests.support.coordinator.obstacles import in_metrics, in_status, shown, ward_in
from tests.support.coordinator.runner import POLICY, World
from tests.support.coordinator.ward import rules_with

SPARES = set("cdefghij")


@pytest.mark.quick("cannot-heal")
def test_a_job_of_one_machine(tmp_path: Path) -> None:
    world, records = World(tmp_path), JobRecords(tmp_path)
    world.file.write_text(POLICY + "    on_node_loss: recover\n")
    world.job("a")
    us = LaunchedTree(os.getpid(), procfs.read_stat(os.getpid()).starttime, 2)
    records.save(new_record("a", 0, us, root=2, command=[], folder="", log="", status=tmp_path / "none"))

    async def polls(runner: PolicyRunner, metrics: PolicyMetrics) -> None:
        runner.deps.metrics, looks = metrics.update, world.looks
        await world.until(lambda: world.looks > looks + 3)

    async def test(runner: PolicyRunner) -> None:
        await polls(runner, metrics := PolicyMetrics())
        assert in_metrics(metrics) == [("recover", "one-machine")]

    world.run(test)
    (line,) = (line for line in world.told if "one-machine" in line)
    assert "Fix: start it with `run --nodes`" in line
    assert [f"a: warning: {one}" for one in in_status(tmp_path)] == [line]
    page = render(read_overview(Settings(tmp_path), timedelta(seconds=60), snapshots=False)).decode()
    assert "Fix: start it with `run --nodes`" in page

    world.file.write_text(POLICY)
    world.run(lambda runner: polls(runner, PolicyMetrics()))
    assert in_status(tmp_path) == []


@pytest.mark.parametrize(
    ("job", "fields", "expected"),
    [
        ({"in_container": True}, "", ["one-container"] * 2),
        ({"in_container": True, "namespace": "ml"}, "", ["one-container"] * 2),
        ({"hosts": ("n1",)}, "", []),
        ({}, ", paused: true", []),
    ],
)
def test_kinds_of_jobs(job: dict, fields: str, expected: list[str]) -> None:
    rules = rules_with("on_node_loss: recover, migrate: {on: [nic]}" + fields)
    assert [one.code for one in obstacles_of_kind(RunningJob("j", 0, 0.0, **job), rules)] == expected


def test_a_sick_node_without_a_spare(tmp_path: Path) -> None:
    ward = ward_in(tmp_path)
    ward.sick, ward.dead = {"a"}, set(SPARES)
    ward.wait(times=5)
    assert shown(ward) == [("migrate", "no-spares")]
    (line,) = (line for line in ward.log if "no-spares" in line)
    assert "Fix: free or add a node" in line
    ward.sick = set()
    ward.wait(1000)
    assert shown(ward) == []


def test_a_lost_node_without_a_spare(tmp_path: Path) -> None:
    ward = ward_in(tmp_path)
    ward.dead = {"a", *SPARES}
    ward.wait(times=3)
    assert shown(ward) == [("recover", "no-spares")]
    ward.dead = {"a"}
    ward.wait()
    assert shown(ward) == []


def test_a_policy_that_only_migrates_is_blind_while_a_node_is_lost(tmp_path: Path) -> None:
    ward = ward_in(tmp_path, "migrate: {on: [nic]}")
    ward.dead = {"a"}
    ward.wait(times=3)
    assert shown(ward) == [("migrate", "nodes-lost")]
    assert sum("nodes-lost" in line for line in ward.log) == 1
    ward.dead = set()
    ward.wait()
    assert shown(ward) == []


def test_a_node_whose_sensors_cannot_be_read(tmp_path: Path) -> None:
    ward = ward_in(tmp_path)
    ward.unread = {"b"}
    ward.wait(times=2)
    assert shown(ward) == [("migrate", "not-examined")]
    ward.ended = True
    ward.wait()
    assert shown(ward) == []


@pytest.mark.parametrize(
    ("gpu", "report", "blind"),
    [
        ("false", HealthReport(without_nvml={"a"}), False),
        ("true", HealthReport(without_nvml={"a"}), True),
        ("false", HealthReport(failed=True), True),
    ],
)
def test_other_checks_that_do_not_work(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, gpu: str, report: HealthReport, blind: bool
) -> None:
    ward = ward_in(tmp_path, f"gpu: {gpu}, migrate: {{on: [gpu, drain]}}")
    monkeypatch.setattr(ward, "check_health", lambda *_: report)
    ward.wait()
    assert shown(ward) == [("migrate", "not-examined")] * blind


def test_containers_that_differ_from_the_record(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ward = ward_in(tmp_path, owner="uid:1234")
    monkeypatch.setattr(ward, "liveness", lambda _: Liveness())
    ward.wait()
    assert shown(ward) == []
    ward.wait(times=4)
    assert shown(ward) == [("recover", "state-unclear")]
    monkeypatch.undo()
    ward.wait()
    assert shown(ward) == []


def test_pods_under_on_node_loss(tmp_path: Path) -> None:
    records = JobRecords(tmp_path)
    records.cluster.save(ClusterJob("j", 0, ["a", "b"], [], now_text(), owner="kubernetes:ml"))
    pods = RunningJob("j", 0, 0.0, namespace="ml", hosts=("a", "b"))
    (obstacle,) = obstacles_of_kind(pods, rules_with("on_node_loss: recover"))
    LocalPolicyState(tmp_path).write(SCHEDULES, "j", {"story": {"obstacles": [asdict(obstacle)]}})
    assert in_status(tmp_path) == [obstacle]


def test_an_error_that_holds_up_the_watch(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(healer, "_AFTER_ERROR", timedelta())
    monkeypatch.setattr(healer, "_POLL_INTERVAL", timedelta(milliseconds=1))
    ward, seen = ward_in(tmp_path), []

    async def step() -> None:
        seen.append(shown(ward))
        ward.supervisor.is_active = len(seen) < 4
        if len(seen) < 3:
            raise NoClusterError

    asyncio.run(healer._repeat(ward.supervisor, step, "node loss"))
    assert seen == [[], *[[("recover", NoClusterError.code)]] * 2, []]
    (line,) = (line for line in ward.log if "held up" in line)
    assert NoClusterError().fix in line


def test_a_user_learns_nothing_of_other_jobs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ward = ward_in(tmp_path, owner="uid:1234")
    ward.sick = {"a"}
    ward.wait()
    assert "no container waits" in in_status(tmp_path)[0].message
    monkeypatch.setitem(caller_context.identity, "via", caller_context.SOCKET)
    monkeypatch.setitem(caller_context.identity, "uid", 1234)
    assert in_status(tmp_path, UserJobRecords(tmp_path, 99)) == []
    (own,) = in_status(tmp_path, UserJobRecords(tmp_path, 1234))
    assert (own.code, "no container waits" in own.message) == ("no-standby", False)


def test_containers_get_time_to_roll_themselves_back(tmp_path: Path) -> None:
    ward = ward_in(tmp_path, "migrate: {on: [nic]}")
    ward.job = replace(ward.job, owner="kubernetes:team")
    ward.wait()
    ward.dead = {"a"}
    ward.wait(10)
    assert shown(ward) == []
    ward.wait(400)
    assert shown(ward) == [("migrate", "nodes-lost")]
