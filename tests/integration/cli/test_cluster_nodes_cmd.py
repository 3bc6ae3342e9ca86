"""`cluster nodes`, `drain`, `resume` and `publish`, with the state directory and with a real etcd."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from cw_snapshot.coordinator.config.cluster_file import SCHEMA, STORE_SCHEMA
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.diagnostics import cluster_checks, restored_flows
from cw_snapshot.coordinator.diagnostics.settings_checks import check_cluster
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.coordinator.records.store.interface import ClusterStoreUnreachableError
from cw_snapshot.coordinator.schedulers.choice import scheduler_of
from cw_snapshot.coordinator.schedulers.membership import Membership, after_placement, spare_key
from cw_snapshot.coordinator.schedulers.scheduler import NoSparesError
from tests.support.cli.fixtures import Run
from tests.support.etcd import EmptyEtcd


def machine(folder: Path, etcd: EmptyEtcd | None = None, nodes: str = "abc", **keys: Any) -> Settings:
    folder.mkdir(exist_ok=True)
    document = {"schema": SCHEMA, **dict.fromkeys(("authority", "certificate", "key"), "none")}
    store = {"schema": STORE_SCHEMA, "store": etcd.section} if etcd else {}
    (path := folder / "cluster.json").write_text(
        json.dumps(document | store | {"nodes": {node: f"{node}:1" for node in nodes}} | keys)
    )
    return Settings(folder / "own", cluster=path)


def on(settings: Settings) -> tuple[str, ...]:
    return "--cluster", str(settings.cluster), "--state-dir", str(settings.state_dir)


def spare_for(settings: Settings, idle: str = "bcd") -> str:
    return scheduler_of(ClusterJob("j", 0, ["a"], [], ""), settings).spares(1, idle=idle)[0]


def test_without_a_store_the_files_say_it(run: Run, tmp_path: Path) -> None:
    here = machine(tmp_path, spares=["b", "c"], node_states="states")
    assert run("cluster", "drain", "b,x", *on(here)).code == 6 and spare_for(here) == "b"
    assert run("cluster", "drain", "b", "--reason", "fan\n\x1b[2J", *on(here)).code == 0
    assert (tmp_path / "states/b.drain").exists() and spare_for(here) == "c"
    (tmp_path / "states/b.fenced").write_text("psu")
    with Membership.of(here).store.hold(spare_key("c"), "job j"):
        rows = [" ".join(line.split()) for line in run("cluster", "nodes", *on(here)).out.splitlines()]
    assert rows[1:] == [
        "a a:1 - in service ? -",
        "b b:1 yes off, drained ? psu",
        "c c:1 yes in service ? about to get job j",
    ]
    assert len(run("cluster", "resume", "b", "--json", *on(here)).json["removed"]["b"]) == 2
    assert spare_for(here) == "b" and "already" in run("cluster", "resume", "b", *on(here)).out
    assert run("cluster", "publish", *on(here)).code == 2


def test_all_machines_see_a_drain(
    run: Run, tmp_path: Path, etcd: EmptyEtcd, caplog: pytest.LogCaptureFixture
) -> None:
    one, two = machine(tmp_path / "one", etcd), machine(tmp_path / "two", etcd)
    run("cluster", "drain", "b", "--reason", "fan", *on(one))
    assert run("cluster", "drain", "b", "--json", *on(two)).json["drained"] == {"b": "fan"}
    after_placement(two, ["b"])
    assert spare_for(two) == "c" and "b is drained (fan)" in caplog.text
    Membership.of(two).marks.drain("c", "a file")
    with pytest.raises(NoSparesError, match=r"c: drained \(a file\)"):
        spare_for(two, "bc")
    run("cluster", "resume", "b", *on(two))
    assert spare_for(one) == "b"


def test_all_machines_choose_from_the_published_spares(run: Run, tmp_path: Path, etcd: EmptyEtcd) -> None:
    one, two = (
        machine(tmp_path / "one", etcd, spares=["c"]),
        machine(tmp_path / "two", etcd, "abcd", spares=["d"]),
    )
    after_placement(one, ["a"])
    after_placement(two, ["a"])
    assert spare_for(two) == "c"
    assert "it adds d; it has the spares d, not c" in run("cluster", "nodes", *on(two)).err
    with (
        patch.object(cluster_checks, "check_nodes", return_value=[]),
        patch.object(restored_flows, "check_flows", return_value=[]),
    ):
        found = [[f.what for f in check_cluster(each) if f.code == "cluster-nodes"] for each in (one, two)]
    assert [["it adds d" in what for what in each] for each in found] == [[], [True]]
    assert run("cluster", "publish", "--json", *on(two)).json["changes"][0] == "adds d"
    assert spare_for(two) == "d" and not Membership.of(two).listing().problems
    with pytest.raises(NoSparesError):
        spare_for(one, "bc")


def test_a_store_that_is_away_hides_no_node_and_grants_no_spare(tmp_path: Path, etcd: EmptyEtcd) -> None:
    here = machine(tmp_path, etcd, node_states=".")
    (tmp_path / "a.fenced").touch()
    etcd.server.kill()
    listing = Membership.of(here).listing()
    assert [one.off for one in listing.nodes] == [True, False, False] and "drains" in listing.problems[0]
    with pytest.raises(ClusterStoreUnreachableError):
        spare_for(here)
