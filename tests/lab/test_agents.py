"""Agents: who may command them, and what becomes of them."""

from __future__ import annotations

import json
import os
import signal
from datetime import timedelta
from pathlib import Path
from typing import Any

import grpc
import pytest

from cw_snapshot._system.build import Build, this_build
from cw_snapshot.coordinator.cluster.agents import (
    AgentClient,
    Cluster,
    NodeUnreachableError,
)
from cw_snapshot.coordinator.cluster.calls.rounds import ask_all
from cw_snapshot.coordinator.config.cluster_file import ClusterFileError
from cw_snapshot.coordinator.node import agent
from cw_snapshot.coordinator.node.agent import NotCoordinatorError
from cw_snapshot.coordinator.operations.agent_transport import AgentTransport
from cw_snapshot.coordinator.protocol.barrier import Phase
from cw_snapshot.coordinator.protocol.messages import topics
from cw_snapshot.coordinator.protocol.tls import TlsIdentity
from cw_snapshot.coordinator.protocol.transport import PhaseAnswer, StreamEnded
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.protocol.wire import remote_errors, service
from cw_snapshot.errors.versions import VersionDiffersError
from cw_snapshot.lab import agents, labs
from cw_snapshot.lab.labs import Lab
from tests.lab.conftest import MakeLab
from tests.support.engine import eventually
from tests.support.lab.agents import refused

pytestmark = [pytest.mark.lab]


def identity(lab: Lab, name: str, authority: Lab | None = None) -> TlsIdentity:
    folder = agents.certificates_folder(lab.folder)
    trusted = agents.certificates_folder((authority or lab).folder)
    return TlsIdentity(trusted / "ca.pem", folder / f"{name}.pem", folder / f"{name}.key")


def client(lab: Lab, node: str, who: TlsIdentity) -> AgentClient:
    return AgentClient(node, f"{lab.node(node).address}:{agents.PORT}", who.client())


def test_the_coordinator_is_answered(make_lab: MakeLab) -> None:
    lab = make_lab()
    cluster = Cluster.load(lab.cluster_file)
    with cluster.connect(["n1", "n2"]) as clients:
        facts = {node: one.describe() for node, one in clients.items()}
    assert [found.node for found in facts.values()] == ["n1", "n2"]
    by_name = {i.name: list(i.addresses) for i in facts["n2"].interfaces}
    for port in lab.node("n2").nics:
        assert by_name[port.nic] == [str(port.ipv4.ip), str(port.ipv6.ip)]


def test_a_node_does_not_command_another(make_lab: MakeLab) -> None:
    """Its certificate is for servers."""
    lab = make_lab()
    with pytest.raises(NodeUnreachableError):
        client(lab, "n2", identity(lab, "n1")).describe()


class Caller:
    """The context of a call by somebody whose certificate the authority has signed for any use."""

    def __init__(self, *names: bytes) -> None:
        self.names = names

    def auth_context(self) -> dict[str, tuple[bytes, ...]]:
        return {"x509_common_name": self.names}


def test_only_the_coordinator_s_name_may_command() -> None:
    check: Any = agent._check_caller
    check(Caller(b"cw-snapshot-coordinator"))
    for names in ((), (b"n1",), (b"cw-snapshot-coordinator2",)):
        with pytest.raises(NotCoordinatorError):
            check(Caller(*names))


def test_others_are_not_answered(make_lab: MakeLab) -> None:
    lab, other = make_lab(suffix="a"), make_lab(suffix="b")
    with pytest.raises(NodeUnreachableError):
        client(lab, "n1", identity(other, "coordinator", authority=lab)).describe()
    plain = grpc.insecure_channel(f"{lab.node('n1').address}:{agents.PORT}")
    with plain as channel, pytest.raises(grpc.RpcError):
        service.call(channel, "Describe", service.SERVICE)(wire.DescribeRequest(), timeout=5)


def test_an_agent_under_a_wrong_name(make_lab: MakeLab) -> None:
    """n2 answers at the address that we have for n1: it is not taken for n1."""
    lab = make_lab()
    wrong = AgentClient(
        "n1", f"{lab.node('n2').address}:{agents.PORT}", identity(lab, "coordinator").client()
    )
    with pytest.raises(NodeUnreachableError):
        wrong.describe()


def test_operations_of_others_are_refused(make_lab: MakeLab) -> None:
    lab = make_lab()
    stranger = client(lab, "n1", identity(lab, "n2"))
    begin = wire.Begin(epoch=1, operation="x", job="j", take=wire.BeginTake())
    assert isinstance(refused(stranger, begin), NodeUnreachableError)


def test_a_dead_agent_is_started_again(make_lab: MakeLab) -> None:
    lab = make_lab()
    pid = agents.agent_pid(lab.folder, lab.node("n1"))
    assert pid is not None
    os.kill(pid, signal.SIGKILL)
    eventually("it is gone", lambda: agents.agent_pid(lab.folder, lab.node("n1")) is None)
    labs.up(lab.name, 2, 2)
    assert client(lab, "n1", identity(lab, "coordinator")).describe().node == "n1"
    assert agents.agent_pid(lab.folder, lab.node("n2")) is not None


@pytest.mark.parametrize("text", ["", "{}", '{"schema": "x", "nodes": {}}', "[]"])
def test_a_cluster_file_that_is_none(tmp_path: Path, text: str) -> None:
    path = tmp_path / "cluster.json"
    path.write_text(text)
    with pytest.raises(ClusterFileError):
        Cluster.load(path)
    with pytest.raises(ClusterFileError):
        Cluster.load(tmp_path / "missing")


@pytest.mark.parametrize("address", ["", "10.0.0.1", "http://n1:7431", "fd00::1:7431", 7])
def test_addresses_that_are_none(tmp_path: Path, address: object) -> None:
    path = tmp_path / "cluster.json"
    names = dict.fromkeys(("authority", "certificate", "key"), "file")
    path.write_text(json.dumps({"schema": "cw-snapshot/cluster/1", **names, "nodes": {"n1": address}}))
    with pytest.raises(ClusterFileError, match=r"nodes\.n1: .* is not HOST:PORT"):
        Cluster.load(path)
    path.write_text(path.read_text().replace(json.dumps(address), '"[fd00::1]:7431"'))
    assert Cluster.load(path).nodes == {"n1": "[fd00::1]:7431"}


def test_a_caller_of_another_version_only_learns_of_the_node_and_its_leases(make_lab, monkeypatch) -> None:
    cluster = Cluster.load(make_lab(nodes=1, nics=1).cluster_file)
    agents_version = this_build().version
    for module in (service, remote_errors):
        monkeypatch.setattr(module, "this_build", lambda: Build("9.9.9", ""))
    monkeypatch.setattr(service, "SERVICE", service.SERVICE.replace(agents_version, "9.9.9"))
    with cluster.connect(["n1"]) as clients:
        agent = clients["n1"]
        assert agent.describe("j").version == agents_version
        assert agent.ask(topics.RENEWALS, {"jobs": ["j"]}) == {"jobs": {}}
        errors = ask_all({"end": agent.end_call("j", 0, timedelta()), "job": agent.job_call("j", 0)})
        errors["operate"] = refused(agent, wire.Begin(epoch=1, operation="op", job="j"))
        monkeypatch.setattr(service, "SERVICE", service.SERVICE_OF_ALL_VERSIONS)
        errors |= ask_all({"ask": agent.ask_call(topics.TREES, {"job": "j"})})
    for error in errors.values():
        assert isinstance(error, VersionDiffersError), error
        assert error.message.startswith(
            f"This is cw-snapshot 9.9.9, but the agent of n1 runs {agents_version}."
        )


def test_a_refusal_arrives_while_the_coordinator_is_writing(make_lab: MakeLab) -> None:
    begin = wire.Begin(epoch=1, operation="op", job="../j")
    with Cluster.load(make_lab(nodes=1, nics=1).cluster_file).connect(["n1"]) as clients:
        for _ in range(10):
            links = AgentTransport(clients, {"n1": begin})
            for _ in range(100):
                links.send_phase(Phase.ABORT)
            first = links.inbox.get(timeout=30).what
            links.close()
            assert isinstance(first, PhaseAnswer | StreamEnded) and first.error is not None
            assert first.error.code == "bad-identity"
            assert links.inbox.get(timeout=30).what == StreamEnded(None)
