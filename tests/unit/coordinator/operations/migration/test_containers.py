"""What keeps the migration of a container apart from rollbacks and other jobs."""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.node.jobs.rollback_trees import describe
from cw_snapshot.coordinator.node.phases.migration.commit import PreparedRecord, PreparedState
from cw_snapshot.coordinator.node.phases.migration.source import SourceParticipant
from cw_snapshot.coordinator.node.phases.participant import OperationContext
from cw_snapshot.coordinator.operations.migration.plan import MigrationRequest
from cw_snapshot.coordinator.protocol.migration_outcome import DecidingNode
from cw_snapshot.coordinator.protocol.node_requests import MigrationRole, NodeMigrationRequest
from cw_snapshot.coordinator.protocol.wire.node_requests import from_wire, to_wire
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.coordinator.records.jobs.local import new_record, tree_store
from cw_snapshot.errors import CwError, UsageError
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.migration.paused_tree import PausedTree
from cw_snapshot.snapshot.process.launch import LaunchedTree

STANDBY = "7-1"
OPERATION = "20260102T030405Z-migrate-0123abcd"


@pytest.fixture
def node(tmp_path: Path) -> Settings:
    """A node that runs tree 1 of the job `a` behind a standby."""
    ours = LaunchedTree(os.getpid(), procfs.read_stat(os.getpid()).starttime, 2)
    record = new_record("a", 0, ours, root=2, command=[], folder="", log="", status=tmp_path / "status")
    tree_store(tmp_path, 1).save(replace(record, standby=STANDBY, owner="uid:0"))
    return Settings(state_dir=tmp_path)


def test_a_tree_has_left_at_the_commit_though_its_standby_never_asks(node: Settings) -> None:
    paused = PausedTree(procfs.boot_id(), 1 << 22, 1, ()).to_json()
    record = PreparedRecord(
        OPERATION, "a", 1, "source", paused, {}, {}, {}, 0, container={"standby": STANDBY}
    )
    assert describe("n2", node, {"job": "a"})["trees"]
    PreparedState(record, node.state_dir).switch()
    assert not describe("n2", node, {"job": "a"})["trees"]


def test_a_source_refuses_a_command_that_knows_no_container_with_the_code_that_stops_no_job(
    node: Settings,
) -> None:
    request = NodeMigrationRequest("a", 1, MigrationRole.SOURCE, DecidingNode("n3", "", ""), containers=True)
    begin = to_wire(request, node, gpu=False)
    assert from_wire(begin).containers
    begin.move.containers = False
    with pytest.raises(CwError) as refused:
        SourceParticipant(
            from_wire(begin), OperationContext(node, tree_store(node.state_dir, 1), Mock(), Mock(), Mock())
        )
    assert refused.value.code == "container-stays"


def test_a_job_of_run_with_a_user_is_no_container() -> None:
    """Only containers may come to share a node."""
    job, request = (
        ClusterJob("a", 1, ["n1", "n2"], [], "", owner="uid:7"),
        MigrationRequest("a", ["n2"], ["n1"]),
    )
    request.check(job)
    with pytest.raises(UsageError, match="already runs on n1"):
        request.check(replace(job, user="ada"))
