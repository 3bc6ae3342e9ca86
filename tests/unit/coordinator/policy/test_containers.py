"""A policy heals a job in containers into those that wait for it, and needs no idle node."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any, cast

import pytest

from cw_snapshot.coordinator.policy.healing.decisions import pair_with_standbys
from cw_snapshot.coordinator.records.jobs.standbys import Standby, TargetContainer
from tests.support.coordinator.obstacles import shown, ward_in
from tests.support.coordinator.ward import Ward

OWNER, SPARE = "uid:1234", 9


def standby(node: str, rank: int, *, own_network: bool = True) -> Standby:
    return Standby("j", rank, 3, node, TargetContainer(cast(Any, None), OWNER, {} if own_network else None))


def containers(folder: Path, *fields: str) -> Ward:
    ward = ward_in(folder, *fields, owner=OWNER)
    ward.spare_candidates = lambda *_: pytest.fail("it looks for an idle node")  # type: ignore[method-assign]
    return ward


@pytest.mark.parametrize(
    ("sources", "waiting", "pairs"),
    [
        ("a", [("x", 1)], {}),
        ("a", [("x", SPARE), ("y", 0)], {"a": "y"}),
        ("a", [("b", 0), ("y", SPARE)], {"a": "y"}),
        ("a", [("b", 0)], {"a": "b"}),
        ("a", [("a", SPARE)], {}),
        ("b", [("x", SPARE), ("y", 1), ("y", SPARE)], {"b": "y"}),
        ("ab", [("x", SPARE), ("x", SPARE)], {"a": "x"}),
    ],
)
def test_pairs(sources: str, waiting: list[tuple[str, int]], pairs: dict[str, str]) -> None:
    assert pair_with_standbys("abb", sources, [standby(*one) for one in waiting]) == pairs


def test_two_trees_do_not_share_a_nodes_network() -> None:
    assert pair_with_standbys("abb", "a", [standby("b", 0, own_network=False)]) == {}


def test_a_sick_node_waits_for_a_healthy_standby(tmp_path: Path) -> None:
    ward = containers(tmp_path, "migrate: {on: [nic]}, spares: [c, d, f]")
    ward.sick, ward.drained = {"a", "c"}, {"d"}
    ward.standbys = [standby(node, SPARE) for node in "cde"]
    ward.wait(times=3)
    assert (shown(ward), ward.commands) == ([("migrate", "no-standby")], [])
    (line,) = (line for line in ward.log if "no-standby" in line)
    assert "c is sick: it flaps; d is drained; e is not among the policy's spares" in line
    ward.standbys.append(standby("f", SPARE))
    ward.wait()
    assert (shown(ward), ward.job.nodes) == ([], ["f", "b"])
    assert "--if-idle" not in ward.commands[0][1]


def test_another_standby_is_tried_after_a_failure(tmp_path: Path) -> None:
    ward = containers(tmp_path, "migrate: {on: [nic], cool_down: 0}")
    ward.sick, ward.result, ward.standbys = {"a"}, "move-refused", [standby(n, SPARE) for n in "cd"]
    ward.wait(times=2)
    assert [words[5] for _, words in ward.commands] == ["c", "d"]


@pytest.mark.parametrize(
    ("owner", "live", "code"),
    [
        (OWNER, "false", "container-gpus"),
        (OWNER, "true", "no-snapshot"),
        ("kubernetes:nlp", "false", "pod-gpus"),
        ("kubernetes:nlp", "true", "no-snapshot"),
    ],
)
def test_gpus_migrate_only_live_and_with_a_snapshot(tmp_path: Path, owner: str, live: str, code: str) -> None:
    ward = ward_in(tmp_path, f"gpu: true, migrate: {{on: [nic], live_gpu: {live}}}", owner=owner)
    ward.has_snapshot = lambda _: False  # type: ignore[attr-defined]
    ward.sick, ward.standbys = {"a"}, [standby("c", SPARE)]
    ward.wait()
    assert (shown(ward), ward.commands) == ([("migrate", code)], [])


def test_waiting_for_a_container_costs_no_try(tmp_path: Path) -> None:
    ward = containers(tmp_path)
    ward.dead, ward.result = {"a"}, "no-replacement-container"
    ward.wait(times=6)
    assert shown(ward) == [("recover", "no-replacement-container")]
    ward.result, ward.standbys = "ok", [standby("c", SPARE)]
    ward.wait(times=2)
    assert (shown(ward), ward.job.nodes) == ([], ["c", "b"])


def test_a_rollback_by_the_containers_is_reported(tmp_path: Path) -> None:
    ward = containers(tmp_path)
    ward.dead, ward.result = {"a"}, "no-replacement-container"
    ward.wait()
    ward.job = replace(ward.job, nodes=["c", "b"], incarnation=1, restored_from="20260101T000000Z-00000000")
    ward.wait()
    assert (shown(ward), ward.events()) == ([], ["no-replacement-container", "healed"])
    assert any("a -> c" in line and "by its containers" in line for line in ward.log)


def test_containers_without_stay_are_named_before_a_loss(tmp_path: Path) -> None:
    ward = containers(tmp_path)
    ward.without_stay = [1]
    ward.wait()
    assert shown(ward) == [("recover", "containers-cannot-stay")]
    ward.dead, ward.result = {"a"}, "containers-cannot-stay"
    ward.wait(times=6)
    assert (shown(ward), len(ward.commands)) == ([("recover", "containers-cannot-stay")], 1)


def test_changed_files_are_alerted_once_and_not_tried_again(tmp_path: Path) -> None:
    ward = containers(tmp_path)
    ward.dead, ward.result = {"a"}, "files-changed"
    ward.wait(times=60)
    assert (shown(ward), len(ward.commands)) == ([("recover", "files-changed")], 1)
    assert ward.events() == ["files-changed"]
