"""Check that the network between this machine and other nodes passes restored TCP connections, for which a
firewall has seen no SYN.

Both ends take part, since a reset does not say whether the peer or a firewall sent it. The test connection
goes to the agent's own port, so that it differs only by the missing SYN from the gRPC call that prepares it.
"""

from __future__ import annotations

import socket
from collections.abc import Sequence
from datetime import timedelta
from functools import partial
from pathlib import Path

from cw_snapshot.coordinator.cluster.agents import CALL_TIMEOUT, AgentClient, Cluster
from cw_snapshot.coordinator.cluster.calls.rounds import ask_all
from cw_snapshot.coordinator.node.monitoring.flow_probe import establish
from cw_snapshot.coordinator.protocol.messages import topics
from cw_snapshot.coordinator.protocol.messages.topics import FlowEchoQuestion
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.findings import Finding, Severity

_CODE = "restored-flows"
_NODES = 4
"""How many nodes are tested. A few are enough, because a cluster has one kind of network."""
_FIX = (
    "let the network accept TCP flows that begin without a SYN: run Calico without its eBPF mode, "
    "remove firewall rules against such flows, and set net.netfilter.nf_conntrack_tcp_loose = 1; "
    "see docs/reference/kubernetes.md"
)


def check_flows(
    cluster_file: Path, limit: timedelta = CALL_TIMEOUT / 2, nodes: Sequence[str] = ()
) -> list[Finding]:
    """Test whether TCP connections without a SYN, as a restore makes them, reach a few of the cluster's
    nodes. Return findings for `doctor`; none if the cluster has no other node.

    :param limit: how long a node may take to echo a byte over such a connection.
    :param nodes: choose among these only.
    """
    try:
        cluster = Cluster.load(cluster_file)
        with cluster.connect(list(nodes or cluster.nodes)[:_NODES]) as clients:
            probes = {node: partial(_probe, client, limit) for node, client in clients.items()}
            answers = ask_all(probes, only_reads=True)
    except CwError as error:
        return [_not_checked(error.message)]

    findings = []
    for answer in answers.values():
        if isinstance(answer, CwError):
            findings.append(_not_checked(answer.message))
        elif answer:
            findings.append(answer)
    problems = [finding for finding in findings if finding.severity is not Severity.OK]
    return problems or findings


def _not_checked(why: str) -> Finding:
    what = f"not checked whether restored TCP connections pass: {why}"
    return Finding(_CODE, Severity.OK, what, inconclusive=True)


def _probe(client: AgentClient, limit: timedelta) -> Finding | None:
    """Test a connection without a SYN to one agent. Return None if that agent is on this machine."""
    host, _, port = client.address.rpartition(":")
    try:
        family, *_, agent_address = socket.getaddrinfo(host.strip("[]"), port, type=socket.SOCK_STREAM)[0]
        with socket.socket(family, socket.SOCK_DGRAM) as route, socket.socket(family) as connection:
            # Connecting a UDP socket sends nothing, but makes the kernel choose our address for that peer.
            route.connect(agent_address)
            our_ip = route.getsockname()[0]
            if our_ip == agent_address[0]:
                return None

            # Each side makes its end in TCP repair mode, as a restore does. `own` is the agent's end.
            connection.bind((our_ip, 0))
            establish(connection, (), agent_address)
            seconds = (CALL_TIMEOUT + limit).total_seconds()
            question: FlowEchoQuestion = {
                "own": agent_address[:2],
                "peer": connection.getsockname()[:2],
                "seconds": seconds,
            }
            problem = client.ask(topics.FLOW_ECHO, question)["problem"]
            if problem:
                return _not_checked(f"node {client.node}: {problem}")
            why = _echo_failure(connection, limit)
    except OSError as error:
        return _not_checked(f"node {client.node}: {error}")
    if why:
        what = "the network stops TCP flows without a SYN: a restored job loses its connections between nodes"
        return Finding(_CODE, Severity.WARNING, what, f"{our_ip} to node {client.node}: {why}", _FIX)
    return Finding(_CODE, Severity.OK, f"restored TCP connections pass to node {client.node}")


def _echo_failure(connection: socket.socket, limit: timedelta) -> str:
    """Send a byte, and return why its echo does not come; "" if it does."""
    connection.settimeout(limit.total_seconds())
    try:
        connection.sendall(b"?")
        return "" if connection.recv(1) else "closed"
    except OSError as error:
        return error.strerror or f"no answer in {limit.total_seconds():g} s"
