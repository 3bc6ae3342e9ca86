"""Which nodes a policy picks as spares, and what it says about the others."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from cw_snapshot.coordinator.config.cluster_file import SCHEMA
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.policy.healing.health_checker import HealthChecker
from cw_snapshot.coordinator.schedulers.node_state_files import NodeStateFiles
from tests.support.coordinator.ward import Ward

RECOVERS = "on_node_loss: recover"


def neighbours(folder: Path, fields: str) -> tuple[Ward, Ward]:
    """Jobs on a, b and on c, d under one runner. To each, the other's nodes look idle."""
    first, second = Ward(folder, RECOVERS), Ward(folder / "other", fields)
    second.job = replace(second.job, id="k", nodes=["c", "d"])
    second.supervisor.job, second.supervisor.context = "k", first.supervisor.context
    first.supervisor.context.supervisors["k"] = second.supervisor
    first.wait()
    second.wait()
    return first, second


@pytest.mark.parametrize(
    ("result", "seconds", "spare"), [("death-unproven", 5000, "e"), ("x", 100, "e"), ("x", 5000, "c")]
)
def test_the_survivors_of_another_job(tmp_path: Path, result: str, seconds: int, spare: str) -> None:
    """They are idle once its ranks have crashed. A job that was given up keeps them for an hour."""
    first, second = neighbours(tmp_path, f"{RECOVERS}, recover: {{tries: 1}}")
    first.dead = second.dead = {"d"}
    second.result = result
    second.wait()
    for _ in range(5):
        first.wait(seconds / 5)
        second.wait()
    first.dead.add("b")
    first.wait()
    assert first.job.nodes == ["a", spare]


def test_a_spare_that_got_a_job_while_it_was_examined(tmp_path: Path) -> None:
    first, second = neighbours(tmp_path, "migrate: {on: [nic]}, spares: [e]")

    def idle(*_: Any) -> dict[str, str]:
        second.sick = {"d"}
        second.wait()
        return {"e": "", "f": ""}

    first.spare_candidates, first.dead = idle, {"b"}  # type: ignore[assignment]
    first.wait()
    assert (first.job.nodes, second.job.nodes) == (["a", "f"], ["c", "e"])


@pytest.mark.parametrize("refusal", ["slurm-refused", "no-spares", "node-out-of-service"])
def test_a_spare_that_the_scheduler_refuses(tmp_path: Path, refusal: str) -> None:
    ward = Ward(tmp_path, f"{RECOVERS}, recover: {{tries: 1}}, spares: [c, d]")
    ward.wait()
    ward.dead, ward.result = {"b"}, refusal
    ward.wait()
    ward.result = "ok"
    ward.wait()
    assert ward.job.nodes == ["a", "d"]


def test_a_spare_that_another_command_got_first_costs_no_migration(tmp_path: Path) -> None:
    ward = Ward(tmp_path, "migrate: {on: [nic], per_hour: 1}, spares: [c, d]")
    ward.sick, ward.result = {"b"}, "no-spare"
    ward.wait()
    assert "--if-idle" in ward.commands[0][1]
    ward.result = "ok"
    ward.wait(times=2)
    assert ward.job.nodes == ["a", "d"]


def examined(folder: Path, fields: str, **keys: Any) -> Ward:
    """With the real scheduler of a cluster of a, b, c and d."""
    files = dict.fromkeys(("authority", "certificate", "key"), "none")
    cluster = {"schema": SCHEMA, "nodes": dict.fromkeys("abcd", "127.0.0.1:1"), **files, **keys}
    (folder / "cluster.json").write_text(json.dumps(cluster))
    ward, real = Ward(folder, fields), HealthChecker(Settings(folder, cluster=folder / "cluster.json"), {})
    ward.choose_spares, ward.check_spares = real.choose_spares, real.check_spares  # type: ignore[assignment]
    ward.wait(times=2)
    return ward


@pytest.mark.parametrize("spares", ["[c]", "[c, d]"])
def test_a_drained_spare_is_named(tmp_path: Path, spares: str) -> None:
    ward = examined(tmp_path, f"{RECOVERS}, spares: {spares}")
    NodeStateFiles(tmp_path / "node-states").drain("c", "new firmware")
    ward.dead = {"b"}
    ward.wait()
    assert "c is drained (new firmware)" in "\n".join(ward.log)


@pytest.mark.parametrize("fields", [RECOVERS, "migrate: {on: [nic]}"])
def test_mistakes_show_before_a_spare_is_needed(
    tmp_path: Path, fields: str, caplog: pytest.LogCaptureFixture
) -> None:
    def warnings(more: str, **keys: Any) -> str:
        return "".join(line for line in examined(tmp_path, fields + more, **keys).log if "warning" in line)

    assert warnings(", spares: [c]", spares=["d"]) == ""
    assert warnings(", spares: [c, 'n[7]']") == "j: warning: the spare n7 is not in the cluster file"
    assert warnings("", spares=["x"]) == "" and "spares: 'x' is not among" in caplog.text


@pytest.mark.parametrize(("sign", "nodes"), [("drain", ["b", "c"]), ("nic", ["a", "c"])])
def test_maintenance_of_one_node_after_another(tmp_path: Path, sign: str, nodes: list[str]) -> None:
    """With one spare, each repaired node must take the next one's ranks."""
    ward = Ward(tmp_path, f"migrate: {{on: [{sign}], cool_down: 0}}, spares: [a, b, c]")
    ward.sign = sign
    for node in "ba":
        ward.sick = {node}
        ward.wait(times=3)
    assert ward.job.nodes == nodes
