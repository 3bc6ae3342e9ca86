"""`lab up --etcd`: a real etcd that the machine and the nodes reach, and whose members can fail."""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path

import pytest

from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.records.store.interface import ClusterStoreUnreachableError
from cw_snapshot.coordinator.records.store.opening import open_store
from cw_snapshot.lab import labs
from cw_snapshot.lab.etcd import EtcdMissingError
from tests.lab.conftest import MakeLab
from tests.support.engine import Engine, alive, eventually

pytestmark = pytest.mark.lab
_WRITE = """
import os
from cw_snapshot.coordinator.records.store.opening import open_store
from cw_snapshot.coordinator.config.settings import load_settings
open_store(load_settings(os.environ, {})).put("from.json", {"node": "n1"}, None)
"""


@pytest.mark.quick("etcd")
def test_a_labs_etcd_serves_the_machine_and_the_nodes_and_ends_with_it(
    engine: Engine, make_lab: MakeLab
) -> None:
    lab = make_lab(nodes=1, nics=1, etcd=True)
    engine.environment["CW_SNAPSHOT_CLUSTER"] = str(lab.cluster_file)
    store = open_store(Settings(state_dir=engine.state, cluster=lab.cluster_file))
    engine.ok("lab", "exec", "n1", "--", sys.executable, "-c", _WRITE)
    assert re.search(r"ok +the cluster store, etcd at .* 3 of 3 members answer", engine.run("doctor").out)
    lab.kill("n1")
    found = store.health()
    assert found.summary.startswith("3 of 3 members answer") and not found.warnings + found.failures

    assert engine.ok("lab", "isolate", "etcd2").out == "etcd2: isolated\n"
    assert engine.ok("lab", "kill", "etcd3").out == "etcd3: killed\n"
    again = engine.ok("lab", "up", "--etcd", "--node-count", "1", "--nic-count", "1", "--json").json
    assert [member["state"] for member in again["etcd"]] == ["up", "isolated", "killed"]
    assert engine.run("lab", "rejoin", "etcd3").code == 3
    lab.etcd.kill()
    lab.revive("n1")
    doctor = engine.run("doctor")
    assert doctor.code == 21 and re.search(r"FAIL +the cluster store.*\n +no member answers", doctor.out)
    with pytest.raises(ClusterStoreUnreachableError):
        store.get("from.json")
    assert engine.ok("lab", "revive", "etcd").out == "etcd: up\n"
    assert store.get("from.json").document == {"node": "n1"}

    pids = [lab.etcd.pid(member) for member in lab.etcd.addresses]
    lab.etcd.pause("etcd1")
    labs.down(lab.name)
    eventually("its members are gone", lambda: not any(map(alive, pids)))


def test_etcd_is_not_added_to_a_lab_that_is_up(make_lab: MakeLab) -> None:
    lab = make_lab(nodes=1, nics=1)
    with pytest.raises(labs.LabDiffersError, match="without etcd"):
        labs.up(lab.name, 1, 1, etcd=True)
    assert lab.etcd_members("etcd") == []


def test_without_the_program_nothing_is_made(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(sys, "executable", str(tmp_path / "python"))
    with pytest.raises(EtcdMissingError, match="apt install etcd-server"):
        labs.up(name := f"test{os.getpid()}", 1, 1, etcd=True)
    assert not (labs.FOLDER / name).exists()
