"""Choosing and holding spares, with the real store of a state directory and made-up nodes."""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager, suppress
from dataclasses import replace
from pathlib import Path

import pytest

from cw_snapshot.coordinator.cluster import spares
from cw_snapshot.coordinator.cluster.agents import Cluster, NodeUnreachableError
from cw_snapshot.coordinator.cluster.loss.node_survey import NodeSurvey
from cw_snapshot.coordinator.cluster.loss.trees import TreeRecord
from cw_snapshot.coordinator.cluster.spares import NodeReplacement, NoSpareError
from cw_snapshot.coordinator.config.cluster_file import SCHEMA
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.records.directory import BusyError
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob, ClusterJobStore
from cw_snapshot.coordinator.records.store.interface import HoldLostError
from cw_snapshot.coordinator.schedulers.membership import Membership
from cw_snapshot.coordinator.schedulers.scheduler import NoSparesError

ONE, TWO = ClusterJob("one", 0, ["a"], [], ""), ClusterJob("two", 0, ["b"], [], "")


class Nodes:
    """The nodes a to e. a and b are silent; the others are idle until a test says otherwise."""

    def __init__(self, folder: Path) -> None:
        files = dict.fromkeys(("authority", "certificate", "key"), "none")
        document = {"schema": SCHEMA, **files, "nodes": {node: f"{node}:1" for node in "abcde"}}
        (path := folder / "cluster.json").write_text(json.dumps(document))
        self.settings, self.cluster = Settings(folder / "state", cluster=path), Cluster.load(path)
        self.jobs, self.busy = ClusterJobStore(self.settings.state_dir), set[str]()

    def survey(self, _job: str = "", _cluster: object = None, nodes: Iterable[str] = "abcde") -> NodeSurvey:
        awake = [node for node in nodes if node not in "ab"]
        errors = {node: NodeUnreachableError(node=node, address="", why="") for node in "ab"}
        return NodeSurvey(0, [], awake, [node for node in awake if node not in self.busy], {**errors})

    def acquire(
        self, job: ClusterJob, named: Sequence[str] = (), found: NodeSurvey | None = None, **how: bool
    ) -> AbstractContextManager[dict[str, str]]:
        replacement = NodeReplacement(job, self.jobs, self.cluster, self.settings, [], **how)
        return replacement.acquire(job.nodes, named, found or self.survey(), None)

    def chosen(self, job: ClusterJob, named: str = "", found: NodeSurvey | None = None, **how: bool) -> str:
        with self.acquire(job, named, found, **how) as new:
            return "".join(new.values())


@pytest.fixture
def nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Nodes:
    made = Nodes(tmp_path)
    monkeypatch.setattr(spares, "survey_nodes", made.survey)
    monkeypatch.setattr(spares, "vacant_nodes", lambda *_: [])
    return made


def test_a_held_spare_is_passed_over_and_each_node_has_its_reason(nodes: Nodes) -> None:
    with nodes.acquire(ONE) as first:
        assert first == {"a": "c"}
        assert nodes.chosen(TWO) == nodes.chosen(TWO, plan_only=True) == nodes.chosen(TWO, "cd") == "d"
        with pytest.raises(NoSpareError, match="c: is about to get job one"):
            nodes.chosen(TWO, "c")
        with pytest.raises(BusyError):
            nodes.chosen(ONE)
        nodes.busy = {"d"}
        Membership.of(nodes.settings).drain("e", "fan")
        with pytest.raises(NoSparesError) as refused:
            nodes.chosen(TWO)
    said = sorted(line.partition(",")[0] for line in refused.value.evidence)
    assert said == [
        "a: does not answer",
        "c: is about to get job one",
        "d: runs another job",
        "e: drained (fan)",
    ]
    assert nodes.chosen(TWO) == "c"


def test_a_spare_is_asked_again_once_it_is_held(nodes: Nodes) -> None:
    earlier, nodes.busy = nodes.survey(), {"c"}
    assert nodes.chosen(ONE, found=earlier) == nodes.chosen(ONE, "cd", earlier) == "d"


@pytest.mark.parametrize("lost", ["", "spare", "job"])
def test_a_command_that_has_lost_a_hold_drains_nothing(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch, lost: str
) -> None:
    def gone(*_: object) -> None:
        raise HoldLostError(key=lost)

    replacement = NodeReplacement(ONE, nodes.jobs, nodes.cluster, nodes.settings, [])
    if lost:
        monkeypatch.setattr(
            *(replacement, "check_holds") if lost == "spare" else (nodes.jobs, "confirm"), gone
        )
    with suppress(BusyError), replacement.acquire(["a"], (), nodes.survey(), "fan"):
        nodes.jobs.save(replace(ONE, incarnation=1, nodes=["d"]))
        raise BusyError(job="one")
    assert any(nodes.settings.state_dir.rglob("a.drain")) == (not lost)


def test_a_named_node_may_run_other_jobs(nodes: Nodes) -> None:
    nodes.busy = {"c"}
    assert nodes.chosen(ONE, "c") == "c"
    with pytest.raises(NoSpareError, match="c: runs another job"):
        nodes.chosen(ONE, "c", if_idle=True)


def test_the_nodes_of_a_job_that_is_being_started_are_no_spares(nodes: Nodes) -> None:
    nodes.jobs.save(replace(TWO, nodes=["c", "d", "e"]))
    for lock in (nodes.jobs.lock, nodes.jobs.restart_lock):
        with lock("two"):
            with pytest.raises(NoSparesError, match="c, d, e: is reserved for job two"):
                nodes.chosen(ONE)
            with pytest.raises(NoSpareError, match="reserved"):
                nodes.chosen(ONE, "c")
    assert nodes.chosen(ONE) == "c", "it may have ended long ago"


def test_the_survivors_of_another_job_come_after_nodes_that_this_one_has_left(nodes: Nodes) -> None:
    nodes.jobs.save(replace(TWO, nodes=["b", "c"]))
    found = replace(nodes.survey(), seen=[TreeRecord("d", 0, 0, "ended")])
    assert nodes.chosen(replace(ONE, nodes=["a", "x", "y"]), found=found) == "edc"
