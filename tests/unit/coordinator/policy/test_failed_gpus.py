"""`recover: {failed_gpus: true}`: when a node that answers counts as lost."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from unittest.mock import MagicMock, patch

import pytest

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.policy.healing.health_checker import HealthChecker
from cw_snapshot.coordinator.policy.healing.liveness import Liveness
from cw_snapshot.coordinator.protocol.messages.topics import GpuHealthJson, HealthAnswer
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore
from tests.support.coordinator.scripted_agents import preparing
from tests.support.coordinator.ward import Ward

FIELDS = "on_node_loss: recover, recover: {failed_gpus: true}, migrate: {on: [gpu], drain_source: true}"


@pytest.fixture
def ward(tmp_path: Path) -> Ward:
    made = Ward(tmp_path, FIELDS)
    made.wait()
    made.fatal = True
    return made


def test_only_once_the_job_has_failed(ward: Ward) -> None:
    ward.sick = {"b", "c"}
    ward.wait(times=3)
    assert not ward.commands
    ward.ended = ward.failed = True
    ward.wait()
    [(_, words)] = ward.commands
    assert ward.job.nodes == ["a", "d"]
    assert words[words.index("--drain") + 1].startswith("b ")


@pytest.mark.parametrize(("action", "nodes"), [(1, ["a", "c"]), (2, ["a", "c"]), (3, ["a", "b"])])
def test_a_gpu_that_needs_a_reset_is_the_cause_of_a_failure(
    ward: Ward, tmp_path: Path, action: int, nodes: list[str]
) -> None:
    def read(asked: list[str], *_: object, **__: object) -> dict[str, HealthAnswer]:
        return {
            node: HealthAnswer(problems=[], gpus=[GpuHealthJson(index=0, action=action * (node == "b"))])
            for node in asked
        }

    real = HealthChecker(Settings(tmp_path), {})
    ward.ended = ward.failed = True
    with patch.object(real, "_read_sensors", read), patch.object(ward, "check_health", real.check_health):
        ward.wait()
    assert ward.job.nodes == nodes


def test_a_node_that_was_left_is_no_spare(ward: Ward) -> None:
    ward.sick, ward.ended, ward.failed = {"b"}, True, True
    ward.wait()
    ward.sick, ward.dead = set(), {"c"}
    ward.wait(times=2)
    assert ward.job.nodes == ["a", "d"]


def test_beside_a_silent_node_only_after_a_try_has_ended_the_job(ward: Ward) -> None:
    ward.sick, ward.dead, ward.result = {"a"}, {"b"}, "restore-aborted"
    ward.wait()
    assert "--broken" not in ward.commands[0][1]
    ward.job, ward.result = replace(ward.job, leaving=["b"]), "ok"
    ward.wait()
    assert not {"a", "b"} & set(ward.job.nodes)


@pytest.mark.parametrize(
    ("failed", "fatal"), [pytest.param(False, True, id="stopped"), pytest.param(True, False, id="a warning")]
)
def test_other_ends_stay_down(ward: Ward, failed: bool, fatal: bool) -> None:
    ward.sick, ward.ended, ward.failed, ward.fatal = {"b"}, True, failed, fatal
    ward.wait()
    ward.fatal = True
    ward.wait(times=3)
    assert not ward.commands


@pytest.mark.parametrize(("seconds", "recovered"), [(10, True), (100, False)])
def test_a_silent_driver_is_awaited_for_a_while(ward: Ward, seconds: float, recovered: bool) -> None:
    ward.unread, ward.ended, ward.failed = {"b"}, True, True
    ward.wait(seconds, times=3)
    ward.sick = {"b"}
    ward.wait()
    assert bool(ward.commands) == recovered


def test_the_second_try_does_not_go_back_to_the_broken_node(ward: Ward) -> None:
    ward.sick, ward.job = {"b"}, replace(ward.job, leaving=["b"])
    with patch.object(ward, "liveness", return_value=Liveness(lost=["b"])):
        ward.wait()
    assert ward.job.nodes == ["a", "c"]


def test_tries_are_limited(ward: Ward) -> None:
    ward.sick, ward.ended, ward.failed, ward.result = {"b"}, True, True, "restore-aborted"
    ward.wait(200, times=6)
    assert len(ward.commands) == 3
    assert "`cw-snapshot recover j --broken b` does it by hand" in "\n".join(ward.log)


@pytest.mark.parametrize(("status", "failed"), [(0, False), (1, True), (137, True), (143, False)])
def test_a_stop_from_another_machine_is_no_failure(tmp_path: Path, status: int, failed: bool) -> None:
    """All that we see of it is the status after SIGTERM."""
    ClusterJobStore(tmp_path).save(job := ClusterJob("j", 0, ["a"], [], ""))
    agent, cluster = preparing(MagicMock()), MagicMock()
    agent.job.return_value = wire.JobFacts(state=wire.JobFacts.ENDED, exit_code=status)
    agent.ask.return_value = {
        "trees": [{"tree": 0, "incarnation": 0, "state": "ended", "exit_code": status}],
        "idle": True,
    }
    cluster.nodes, cluster.connect.return_value.__enter__.return_value = ["a"], {"a": agent}
    with patch.object(HealthChecker, "_cluster", return_value=cluster):
        assert HealthChecker(Settings(tmp_path), {}).liveness(job) == Liveness(ended=True, failed=failed)
