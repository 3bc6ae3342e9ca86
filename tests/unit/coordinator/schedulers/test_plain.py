"""Spares and node states without a scheduler."""

from __future__ import annotations

import json
import os
import time

import pytest

from cw_snapshot.coordinator.config.cluster_file import SCHEMA, ClusterFileError
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.host.trusted_paths import UntrustedPathError
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.coordinator.schedulers.choice import scheduler_of
from cw_snapshot.coordinator.schedulers.plain import NodeOutOfServiceError
from cw_snapshot.coordinator.schedulers.scheduler import NoSparesError


def scheduler(folder, **keys):
    path = folder / "cluster.json"
    usual = {"schema": SCHEMA, "nodes": {node: f"{node}:1" for node in "abcd"}, "node_states": "."}
    path.write_text(json.dumps(usual | dict.fromkeys(("authority", "certificate", "key"), "none") | keys))
    return scheduler_of(ClusterJob("j", 1, ["a"], [], ""), Settings(folder, cluster=path))


def test_only_listed_nodes_in_service_are_spares(tmp_path):
    ours = scheduler(tmp_path, spares=["c", "d"])
    ours.leave("c", None)
    assert ours.spares(1, idle="abcd") == ["c"]
    ours.leave("c", "fan")
    ours.leave("c", "later")
    with pytest.raises(NoSparesError, match=r"(?s)1 found.*b: not among.*c: drained \(fan\)"):
        ours.spares(2, idle="abcd")
    ours.claim(["b"])
    with pytest.raises(NodeOutOfServiceError):
        ours.claim(["c"])


@pytest.mark.parametrize(
    ("kind", "age", "off"),
    [("off", 0, True), ("off", 31, False), ("off", -999, False), ("fenced", 999, True)],
)
def test_a_stale_sighting_proves_nothing(tmp_path, kind, age, off):
    (mark := tmp_path / f"a.{kind}").touch()
    os.utime(mark, (0, time.time() - age))
    assert scheduler(tmp_path).states(["a"])["a"].off == off


def test_a_proof_that_anybody_could_write(tmp_path):
    (mark := tmp_path / "a.fenced").touch()
    mark.chmod(0o666)
    with pytest.raises(UntrustedPathError):
        scheduler(tmp_path).states(["a"])


@pytest.mark.parametrize("spares", ["c", ["x"], [[]]])
def test_a_wrong_spare_cancels_no_proof_and_frees_no_other_node(tmp_path, spares, caplog):
    (tmp_path / "a.fenced").touch()
    ours = scheduler(tmp_path, spares=spares)
    assert "json: spares:" in caplog.text and ours.states(["a"])["a"].off
    with pytest.raises(NoSparesError):
        ours.spares(1, idle="bcd")


def test_no_other_folder_replaces_invalid_node_states(tmp_path):
    with pytest.raises(ClusterFileError, match="node_states"):
        scheduler(tmp_path, node_states=1)
