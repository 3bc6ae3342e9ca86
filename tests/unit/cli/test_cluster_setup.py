"""`cluster init`, `issue`, `write` and `rotate`, as far as they need no agent."""

from __future__ import annotations

import json
import os
import random
import shutil
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from cw_snapshot.coordinator.config.cluster_file import ClusterFile
from cw_snapshot.coordinator.protocol.tls import TlsFiles, TlsIdentity
from cw_snapshot.coordinator.records.store.etcd.store import EtcdStore
from cw_snapshot.lab.etcd import LabEtcd
from tests.support.cli.fixtures import Run
from tests.support.etcd import PORTS

NODES = "gpu[01-03]=127.0.0.[11-13]"


@pytest.fixture
def etc(tmp_path: Path) -> Path:
    return tmp_path / "an etc"


@pytest.fixture
def cluster(run: Run, etc: Path) -> Iterator[Run]:
    """Runs `cluster` commands in a folder that has an authority, with a umask that protects nothing."""

    def words(*given: str) -> Any:
        return run("cluster", *given, "--dir", f"{etc}/")

    before = os.umask(0)
    try:
        assert f"cluster issue 'gpu[001-128]' --dir '{etc}'" in words("init").out
        yield words
    finally:
        os.umask(before)


def files_of(etc: Path, node: str) -> TlsFiles:
    folder = etc / "nodes" / node
    return TlsIdentity(folder / "ca.pem", folder / "node.pem", folder / "node.key", node).check()


def keys(etc: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in etc.rglob("*.key")}


def written(etc: Path) -> Any:
    return json.loads((etc / "cluster.json").read_text())


def test_three_commands(cluster: Run, run: Run, etc: Path) -> None:
    long = f"{'n' * 60}.example.com"
    issued = cluster("issue", NODES, f"{long}=fd00::1", "--etcd", "e[1-2]=127.0.0.[21-22]")
    assert "cluster write --etcd 'e[1-2]'" in issued.out
    assert "doctor" in cluster("write", "--spares", "gpu03", "--etcd", "e[1-2]").out
    nodes = {f"gpu0{n}": f"127.0.0.1{n}:7431" for n in (1, 2, 3)} | {long: "[fd00::1]:7431"}
    assert written(etc) == {
        "schema": "cw-snapshot/cluster/2",
        "authority": "ca.pem",
        "certificate": "coordinator.pem",
        "key": "coordinator.key",
        "nodes": nodes,
        "spares": ["gpu03"],
        "store": {"etcd": {"prefix": "/cw-snapshot", "endpoints": ["127.0.0.21:2379", "127.0.0.22:2379"]}},
    }
    assert run("cluster", "check", str(etc / "cluster.json")).code == 0
    assert all(files_of(etc, node).signer for node in nodes)
    assert (etc / "nodes/gpu02/agent.env").read_text() == "AGENT_NODE=gpu02\nAGENT_LISTEN=127.0.0.12:7431\n"
    assert {path.stat().st_mode & 0o777 for path in keys(etc)} == {0o600}
    assert "cluster publish" in cluster("write", "--spares", "gpu02").out

    def verifies(line: str) -> bool:
        words = ["openssl", "verify", "-x509_strict", "-CAfile", "ca.pem", *line.split()]
        return subprocess.run(words, cwd=etc, capture_output=True, check=False).returncode == 0

    assert verifies("-purpose sslserver -verify_ip 127.0.0.21 etcd/e1/etcd.pem")
    assert verifies("-purpose sslclient etcd/e1/etcd.pem etcd-root.pem coordinator.pem")
    assert not verifies("-purpose sslclient nodes/gpu01/node.pem")


def test_a_renewal_keeps_keys_addresses_and_options(cluster: Run, etc: Path) -> None:
    cluster("issue", NODES, "--days", "2", "--port", "7000", "--etcd", "e1=127.0.0.21")
    cluster("write")
    options = etc / "nodes/gpu01/agent.env"
    options.write_text(options.read_text() + "AGENT_OPTIONS=--threads 4\n")
    before, text, first = keys(etc), options.read_text(), files_of(etc, "gpu01").certificate
    assert cluster("init").code == 3
    renewed = cluster("issue", "--all")
    assert "--exclude agent.env" in renewed.out and "systemctl" not in renewed.out
    assert (keys(etc), options.read_text()) == (before, text)
    assert (files_of(etc, "gpu01").certificate.not_valid_after_utc - first.not_valid_after_utc).days > 300


def test_bad_input_changes_nothing(cluster: Run, run: Run, etc: Path, tmp_path: Path) -> None:
    before = sorted(etc.rglob("*"))
    for words in (
        ("issue",),
        ("issue", NODES, "n[1-"),
        ("issue", NODES, "n1=0.0.0.0"),
        ("issue", NODES, "--exclude", "gpu1"),
        ("write",),
        ("write", NODES, "--spares", "gpu3"),
        ("write", "a=127.0.0.1", "b=127.0.0.1"),
    ):
        assert cluster(*words).code == 2, words
    refusal = cluster("write", NODES, "--spares", "gpu3").err
    assert "cluster.json was not written" in refusal and "spares: 'gpu3' is not among" in refusal
    assert sorted(etc.rglob("*")) == before
    assert run("cluster", "issue", NODES, "--dir", str(tmp_path)).code == 6
    (tmp_path / "ca.pem").write_text("of another authority")
    assert run("cluster", "init", "--dir", str(tmp_path)).code == 3


def test_the_ranges_that_write_prints_name_nodes_in_other_commands(cluster: Run, run: Run, etc: Path) -> None:
    cluster("issue", NODES)
    assert "nodes: gpu[01-03];" in cluster("write").out
    words = ("cluster", "drain", "--json", "--cluster", str(etc / "cluster.json"))
    assert list(json.loads(run(*words, "gpu03,gpu[01,02]").out)["drained"]) == ["gpu03", "gpu01", "gpu02"]
    for nodes, why in (("gpu[01-", "brackets don't match"), ("gpu[01-02],gpu02", "gpu02 is named twice")):
        refused = run(*words, nodes)
        assert refused.code == 2 and why in refused.out + refused.err


def test_writing_again_loses_nothing(cluster: Run, etc: Path) -> None:
    cluster("issue", NODES)
    cluster("write", "--spares", "gpu[02-03]", "--witnesses", "gpu01")
    (etc / "cluster.json").write_text(json.dumps(first := written(etc) | {"node_states": "states"}))
    assert "printf '%s\\n' gpu00 |" in cluster("issue", "gpu00=127.0.0.10").out
    refused = cluster("write", "gpu00")
    assert (refused.code, written(etc)) == (3, first) and "gpu[01-03]" in refused.err
    (etc / "cluster.json").write_text(json.dumps(first | {"spares": ["gpu[02-03]"]}))
    assert cluster("write", "--exclude", "gpu03", "--force").code == 0
    now = written(etc)
    assert (list(now["nodes"]), now["spares"]) == (["gpu01", "gpu02", "gpu00"], ["gpu02"])
    assert (now["witnesses"], now["node_states"]) == (["gpu01"], "states")
    assert "issue the files of other" in cluster("write", "gpu[00-02]", "other=127.0.0.9").out


def test_nodes_from_slurm(cluster: Run, etc: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """As Slurm 22.05 prints them: a node once for each partition, and nothing for an unknown partition."""
    sinfo = tmp_path / "sinfo"
    sinfo.write_text(
        '#!/bin/sh\ncase "$*" in *=typo*) ;; *=down*) echo "Unable to contact slurmctld" >&2; exit 1;;\n'
        "*) printf 'n1|127.0.0.11|\\nn1|127.0.0.11|\\nn2|127.0.0.12|\\n';; esac\n"
    )
    sinfo.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    assert cluster("issue", "--slurm").code == cluster("write", "--partition", "main").code == 0
    assert written(etc)["nodes"] == {"n1": "127.0.0.11:7431", "n2": "127.0.0.12:7431"}
    assert "witnesses" not in written(etc)
    for partition, said in (("typo", "sinfo printed no node"), ("down", "Unable to contact")):
        refused = cluster("issue", "--partition", partition)
        assert refused.code == 3 and said in refused.err


def test_the_steps_of_a_rotation(cluster: Run, etc: Path) -> None:
    def step(name: str) -> int:
        return cluster("rotate", name, "--force").code

    cluster("issue", NODES, "--etcd", "e1=127.0.0.21")
    old, before = files_of(etc, "gpu01"), keys(etc)
    assert [step(name) for name in ("switch", "begin", "begin", "finish")] == [3, 0, 0, 3]
    both = files_of(etc, "gpu01")
    assert (len(both.authorities), both.certificate) == (2, old.certificate)
    assert [step(name) for name in ("switch", "switch", "begin")] == [0, 0, 3]
    assert files_of(etc, "gpu01").authorities == both.authorities
    assert step("finish") == step("finish") == 0
    new, after = files_of(etc, "gpu01"), keys(etc)
    assert new.authorities == [new.signer] != old.authorities
    assert (etc / "etcd/e1/ca.pem").read_bytes() == (etc / "ca.pem").read_bytes()
    assert all(after[path] != key and key in after.values() for path, key in before.items())
    assert {path.stat().st_mode & 0o777 for path in after} == {0o600}


@pytest.mark.merge  # needs etcd
def test_a_rotation_waits_for_etcd_and_its_client_follows(cluster: Run, etc: Path, tmp_path: Path) -> None:
    def waits_for_etcd(step: str) -> bool:
        refused = cluster("rotate", step)  # the node has no agent
        assert refused.code == 3
        return "etcd at" in refused.err

    def copy_and_restart() -> None:
        server.kill()
        for source, name in (("etcd/e1/ca", "ca"), ("etcd/e1/etcd", "e1"), ("etcd-root", "root")):
            for path in etc.glob(f"{source}.*"):
                shutil.copy(path, server.certificates / f"{name}{path.suffix}")
        server.revive() if server.folder.exists() else server.create()

    address = "127.{}.{}.1".format(*random.SystemRandom().sample(range(16, 255), 2))
    fast = ["--heartbeat-interval=20", "--election-timeout=200"]
    server = LabEtcd(tmp_path / "etcd", tmp_path / "copied", {"e1": address}, **PORTS, options=fast)
    server.certificates.mkdir()
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        cluster("issue", "n1=127.0.0.1", "--port", str(closed.getsockname()[1]), "--etcd", f"e1={address}")
        cluster("write", "--etcd", "e1", "--etcd-port", str(PORTS["port"]))
        store = EtcdStore(ClusterFile.read(etc / "cluster.json").store)
        try:
            copy_and_restart()
            store.update("kept.json", lambda _: {"a": 1})
            cluster("rotate", "begin")
            for step in ("switch", "finish"):
                assert waits_for_etcd(step)
                copy_and_restart()
                assert not waits_for_etcd(step)
                assert cluster("rotate", step, "--force").code == 0
            copy_and_restart()
            assert store.get("kept.json").document == {"a": 1}
        finally:
            server.kill()
            shutil.rmtree(server.folder, ignore_errors=True)
