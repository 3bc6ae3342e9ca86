"""`lab`: what the command line adds to the room of that name."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from cw_snapshot.lab import labs
from cw_snapshot.lab.labs import Lab
from cw_snapshot.lab.topology import LabTopology
from tests.support.cli.fixtures import Run


def test_a_lab_that_goes_down_meanwhile(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    """Somebody else's, between the look at what labs there are and the look at its links."""
    monkeypatch.setattr(
        labs, "list_labs", lambda: [Lab(LabTopology("gone", nodes=2, nics=1, block=7), Path("/nowhere"))]
    )
    assert run("lab", "status", "--json").json["labs"] == []


@pytest.mark.slow
@pytest.mark.lab
def test_up_status_cut_exec_down(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    name = f"test{os.getpid()}cli"
    try:
        made = run("lab", "up", "--lab", name, "--node-count", "2", "--nic-count", "1", "--json").json
        assert made["schema"] == "cw-snapshot/lab-up/1"
        assert made["made"]
        assert [node["node"] for node in made["nodes"]] == ["n1", "n2"]
        printed = run("lab", "up", "--lab", name, "--node-count", "2", "--nic-count", "1").out
        assert f"export CW_SNAPSHOT_CLUSTER={made['cluster_file']}\n" in printed
        monkeypatch.setenv("CW_SNAPSHOT_CLUSTER", made["cluster_file"])
        assert run("lab", "cut", "n1", "eth0").out == "n1 eth0: cut\n"
        status = run("lab", "status", "--lab", name, "--json").json["labs"][0]
        assert [node["nics"][0]["link"] for node in status["nodes"]] == ["cut", "up"]
        assert "cut" in run("lab", "status").out
        assert run("lab", "reconnect", "--lab", name, "n1", "eth0").out == "n1 eth0: up\n"
        words = [
            sys.executable,
            "-m",
            "cw_snapshot.cli",
            "lab",
            "exec",
            "--lab",
            name,
            "n2",
            "ip",
            "-br",
        ]
        done = subprocess.run([*words, "address"], capture_output=True, text=True, check=True)
        assert status["nodes"][1]["nics"][0]["ipv4"] in done.stdout
        assert run("lab", "exec", "--lab", name, "n9", "--", "true").code == 6
        assert run("lab", "cut", "--lab", name, "n1", "mgmt0").code == 2
    finally:
        assert run("lab", "down", "--lab", name).code == 0
    assert run("lab", "status", "--lab", name).code == 6
    assert run("lab", "down", "--lab", name).code == 6


@pytest.mark.parametrize(
    "words",
    [
        ("--lab", "../x"),
        ("--node-count", "0"),
        ("--node-count", "201"),
        ("--nic-count", "0"),
        ("--nic-count", "17"),
    ],
)
def test_what_can_not_be(run: Run, words: tuple[str, str]) -> None:
    assert run("lab", "up", *words).code == 2
