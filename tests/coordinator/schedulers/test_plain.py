"""Spares and node states without a scheduler."""

from __future__ import annotations

import json
import os
import time

import pytest

from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.coordinator.schedulers import NoSparesError, scheduler_of
from cw_snapshot.coordinator.schedulers.plain import NodeOutOfServiceError
from cw_snapshot.coordinator.settings import Settings, SettingsError
from cw_snapshot.coordinator.trusted_paths import UntrustedPathError


def scheduler(folder, **keys):
    path = folder / "cluster.json"
    path.write_text(json.dumps({"nodes": dict.fromkeys("abcd", "h:1"), "node_states": ".", **keys}))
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


@pytest.mark.parametrize("keys", [{"spares": "c"}, {"spares": ["x"]}, {"spares": [[]]}, {"node_states": 1}])
def test_mistakes_in_the_cluster_file(tmp_path, keys):
    with pytest.raises(SettingsError, match=f"json: {next(iter(keys))}"):
        scheduler(tmp_path, **keys)
