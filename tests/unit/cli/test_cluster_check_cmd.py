"""`cluster check`."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from cw_snapshot.coordinator.config.cluster_file import SCHEMA
from cw_snapshot.lab import certificates
from tests.support.cli.fixtures import Run


def written(folder: Path, **keys: Any) -> str:
    identity = {"authority": "ca.pem", "certificate": "coordinator.pem", "key": "coordinator.key"}
    document = {"schema": SCHEMA, **identity, "nodes": {"n1": "one:7431", "n2": "two:7431"}}
    (folder / "cluster.json").write_text(json.dumps(document | keys))
    return str(folder / "cluster.json")


def test_a_valid_file(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    certificates.write_certificates("ours", {"n1": "127.0.0.1"}, tmp_path)
    assert run("cluster", "check", "--json").json["code"] == "no-cluster"
    monkeypatch.setenv("CW_SNAPSHOT_CLUSTER", written(tmp_path, spares=["n2"]))
    assert "is valid: nodes: 2; spares: 1; store: the state directory" in run("cluster", "check").out
    found = run("cluster", "check", "--json").json
    assert (found["nodes"], found["spares"], found["store"]) == (["n1", "n2"], ["n2"], None)
    done = run("cluster", "check", written(tmp_path, key="n1.key"))
    assert done.code == 2 and "n1.key can't be used: it is not the key of" in done.err


def test_all_errors_at_once(run: Run, tmp_path: Path) -> None:
    file = written(tmp_path, nodes={"n1": "a:1", "n2": "a:1", "n3": "a"}, spare=[], spares=["n22"])
    done = run("cluster", "check", file, "--json")
    keys = [line.partition(":")[0] for line in done.json["evidence"]]
    assert done.code == 2
    assert keys == ["nodes.n3", "spare", "nodes.n2", "spares", "authority", "certificate", "key"]
