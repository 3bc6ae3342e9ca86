"""Asking all nodes of a cluster about their setup. Each question goes to all at once, so silent nodes cost
one timeout together. cluster_checks.py judges the answers.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import TypeVar

import grpc

from cw_snapshot.coordinator.cluster.agents import CALL_TIMEOUT, AgentClient, Cluster, close_all
from cw_snapshot.coordinator.cluster.calls.rounds import ask_at_once
from cw_snapshot.coordinator.protocol.messages.checkup import (
    CHECKUP,
    PORTS,
    REPOSITORY,
    CertificatesJson,
    CheckupAnswer,
    CheckupQuestion,
    PeerJson,
    PortsAnswer,
    PortsQuestion,
    RepositoryAnswer,
    RepositoryQuestion,
)
from cw_snapshot.coordinator.protocol.messages.topics import AnswerT, QuestionT, Topic
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.errors import CwError

_PER_NODE = timedelta(milliseconds=5)
"""What each node adds to a question's timeout: this machine's share of a TLS handshake and of a call."""
_T = TypeVar("_T")
Clients = Mapping[str, AgentClient]


@dataclass(frozen=True, slots=True)
class NodeCheckup:
    """A node's answer, with the times on our clock between which it was given."""

    answer: CheckupAnswer
    asked: float
    answered: float

    @property
    def ahead(self) -> float:
        """The seconds by which the node's clock is certainly ahead of ours; negative if it is behind. A slow
        answer makes this smaller, never larger.
        """
        node_time = self.answer["time"]
        nearest_time_in_call = min(max(node_time, self.asked), self.answered)
        return node_time - nearest_time_in_call


def answered(answers: Mapping[str, _T | CwError]) -> dict[str, _T]:
    return {node: answer for node, answer in answers.items() if not isinstance(answer, CwError)}


def _timeout(clients: Clients, limit: timedelta) -> timedelta:
    return limit + len(clients) * _PER_NODE


def ask_nodes(
    clients: Clients, topic: Topic[QuestionT, AnswerT], question: QuestionT, limit: timedelta
) -> dict[str, AnswerT | CwError]:
    """Ask all nodes the same question."""
    timeout = _timeout(clients, limit)
    return ask_at_once({node: client.ask_async(topic, question, timeout) for node, client in clients.items()})


def describe(clients: Clients, limit: timedelta = CALL_TIMEOUT) -> dict[str, wire.NodeFacts | CwError]:
    """Ask for the nodes' names and versions, which agents of another version tell too."""
    request = wire.DescribeRequest()
    timeout = _timeout(clients, limit)
    return ask_at_once(
        {node: client.call_async("Describe", request, timeout) for node, client in clients.items()}
    )


def describe_with(
    credentials: grpc.ChannelCredentials, hosts: Mapping[str, tuple[str, str]]
) -> dict[str, wire.NodeFacts | CwError]:
    """As :func:`describe`, with credentials that are in no file.

    :param hosts: for each, the name that its certificate must have, and its HOST:PORT.
    """
    clients = {host: AgentClient(name, address, credentials) for host, (name, address) in hosts.items()}
    try:
        return describe(clients)
    finally:
        close_all(clients.values())


def checkups(clients: Clients, limit: timedelta, *, listen: bool) -> dict[str, NodeCheckup | CwError]:
    """Ask for the nodes' clocks and certificates.

    :param listen: each node also opens a port, for long enough that :func:`probe_ports` can follow.
    """
    timeout = _timeout(clients, limit)

    async def ask(client: AgentClient) -> NodeCheckup:
        asked_at = time.time()
        seconds = 3 * timeout.total_seconds() if listen else 0
        answer = await client.ask_async(CHECKUP, CheckupQuestion(listen=seconds), timeout)
        return NodeCheckup(answer, asked_at, time.time())

    return ask_at_once({node: ask(client) for node, client in clients.items()})


def certificates_of(cluster: Cluster) -> dict[str, CertificatesJson]:
    """Return the certificates of the nodes that answer."""
    with cluster.connect(list(cluster.nodes)) as clients:
        answers = answered(checkups(clients, CALL_TIMEOUT, listen=False))
    return {node: checkup.answer["certificates"] for node, checkup in answers.items()}


def probe_ports(
    clients: Clients, ports: Mapping[str, int], witnesses: Collection[str], limit: timedelta
) -> dict[str, PortsAnswer | CwError]:
    """Let each node in `ports` try TCP and UDP to the next one and to one halfway around the list, and UDP to
    the witnesses. So every node is tested in both directions, at a cost that is linear in their number.
    """
    nodes = list(ports)
    calls = {}
    for index, node in enumerate(nodes):
        # The port 0 means that only UDP is tried.
        tcp_ports = {other: 0 for other in witnesses if other in ports}
        for distance in (1, len(nodes) // 2):
            other = nodes[(index + distance) % len(nodes)]
            tcp_ports[other] = ports[other]
        peers = [
            PeerJson(node=other, address=clients[other].address, port=port)
            for other, port in tcp_ports.items()
            if other != node
        ]
        question = PortsQuestion(peers=peers, seconds=limit.total_seconds() / 2)
        calls[node] = clients[node].ask_async(PORTS, question, _timeout(clients, limit))
    return ask_at_once(calls)


def repositories(
    clients: Clients, url: str, limit: timedelta = CALL_TIMEOUT
) -> dict[str, RepositoryAnswer | CwError]:
    """Ask what the nodes find at the repository's path or URL."""
    question = RepositoryQuestion(url=url, seconds=limit.total_seconds())
    return ask_nodes(clients, REPOSITORY, question, 2 * limit)
