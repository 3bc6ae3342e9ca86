"""Agents in Kubernetes pods can't probe their nodes' NICs, and every verdict says so."""

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from cw_snapshot.cli.network_probe_cmd import verdict_lines
from cw_snapshot.cli.status_page.fabric_picture import network_section
from cw_snapshot.coordinator.config.cluster_file import ClusterFile
from cw_snapshot.coordinator.diagnostics.fabric import audit_findings
from cw_snapshot.coordinator.diagnostics.fabric.run import ProbeRun
from cw_snapshot.coordinator.node.probing import answers
from cw_snapshot.snapshot.network import netns
from tests.support import fabric_verdicts
from tests.support.coordinator.fat_tree import FatTree


def test_an_agent_knows_whose_network_it_has(monkeypatch, tmp_path):
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    assert not netns.in_pod_network(tmp_path)
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
    assert netns.in_pod_network(tmp_path)
    assert netns.in_pod_network(tmp_path / "hidden")
    assert not netns.in_pod_network(Path("/proc/self/ns/net")), "hostNetwork"


def test_an_agent_says_so_with_each_reading(monkeypatch):
    monkeypatch.setattr(netns, "in_pod_network", lambda: True)
    monkeypatch.setitem(answers._runs, "a", answers._OpenRun(probing=SimpleNamespace(read=lambda _: {})))
    assert answers.read_run("n1", None, {"run": "a"}) == {"pod_network": True}


@pytest.mark.parametrize("wanted", [True, False])
def test_the_agents_decide(monkeypatch, wanted):
    readings = {node: answer | {"pod_network": wanted} for node, answer in FatTree(2).answers.items()}
    monkeypatch.setattr(ProbeRun, "_read", lambda *_: readings)
    file = ClusterFile(Path(), {}, Path(), Path(), Path())
    assert ProbeRun("a", {}, file).verdict().to_json()["pod_network"] is wanted


@pytest.mark.parametrize("in_pods", [False, True])
def test_no_output_clears_more_than_was_probed(in_pods):
    verdict = replace(fabric_verdicts.verdict(), pod_network=in_pods)
    audit = [finding.what for finding in audit_findings.idle(verdict, whole_cluster=True)]
    for text in (str(verdict_lines(verdict)), str(audit), str(network_section(verdict))):
        assert "network is clear" in text
        assert ("the network is clear" not in text) == ("RoCE" in text) == in_pods
