"""The agents of the nodes that take part in one operation."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

from cw_snapshot.coordinator.cluster.agents import AgentClient
from cw_snapshot.coordinator.cluster.calls.rounds import ask_all, ask_each
from cw_snapshot.coordinator.operations.remembered_addresses import listening_ports
from cw_snapshot.coordinator.protocol.messages import topics
from cw_snapshot.coordinator.protocol.messages.topics import ListenersQuestion
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.protocol.wire.remote_errors import message_without_node
from cw_snapshot.errors import CwError


@dataclass(frozen=True, slots=True)
class ConnectedAgents:
    """By node, the connection to its agent, and what that has said of the node when the operation began."""

    clients: Mapping[str, AgentClient]
    facts: Mapping[str, wire.NodeFacts]

    @property
    def interfaces(self) -> dict[str, dict[str, list[str]]]:
        """The addresses of every node by interface, without the management interfaces (those named mgmt*)."""
        return self._addresses(management=False)

    @property
    def management(self) -> dict[str, dict[str, list[str]]]:
        """The addresses of every node by management interface."""
        return self._addresses(management=True)

    def _addresses(self, *, management: bool) -> dict[str, dict[str, list[str]]]:
        addresses = {}
        for node, facts in self.facts.items():
            addresses[node] = {
                interface.name: list(interface.addresses)
                for interface in facts.interfaces
                if interface.name.startswith("mgmt") == management
            }
        return addresses

    def kill(self, job: str, incarnation: int, nodes: Mapping[int, str], epoch: int) -> dict[str, str]:
        """Kill trees of one incarnation of a job; `nodes` maps each tree's number to its node. Return an
        error message for each node on which that failed.
        """
        # With None, the agent kills the tree of any incarnation. We use that for incarnation 0, since a tree
        # that was started, not restored, may have a higher number on its node.
        only_incarnation = incarnation or None
        no_grace = timedelta()
        calls = {
            tree: self.clients[node].end_call(job, tree, no_grace, only_incarnation, epoch)
            for tree, node in nodes.items()
        }
        answers = ask_all(calls)
        return {
            nodes[tree]: message_without_node(answer)
            for tree, answer in answers.items()
            if isinstance(answer, CwError)
        }

    def listeners(self, job: str, nodes: Collection[str], tree: int | None = None) -> dict[str, list[str]]:
        """Return, by node, ADDRESS:PORT of the TCP listeners of one tree, or of all processes on nodes that
        the job does not run on. A node that does not permit the question to this caller is left out.
        """
        question = ListenersQuestion(job=job, tree=tree)
        answers = ask_each(topics.LISTENERS, {node: (self.clients[node], question) for node in nodes})
        listeners = {}
        for node, answer in answers.items():
            if not isinstance(answer, CwError):
                listeners[node] = answer["listeners"]
            elif answer.code != "not-permitted":
                raise answer
        return listeners

    def ports_of_others(
        self, job: str, redirects: Sequence[Sequence[Any]], nodes: Sequence[str]
    ) -> list[str]:
        """Return a line for each redirected TCP port at which another program listens on one of the nodes
        that the job is about to enter. That program would lose its connections to the job.
        """
        node_at: dict[str, str] = {}
        for node, interfaces in self.interfaces.items():
            for addresses in interfaces.values():
                node_at.update(dict.fromkeys(addresses, node))
        endpoints = [
            (node_at.get(address, ""), address, port) for kind, address, port, _ in redirects if kind == "tcp"
        ]

        nodes_to_ask = {node for node, _, _ in endpoints}.intersection(nodes)
        listeners = self.listeners(job, nodes_to_ask)
        ports_in_use = {
            address: listening_ports(listeners[node], [address])
            for address, node in node_at.items()
            if node in listeners
        }
        conflicts = {
            (node, port) for node, address, port in endpoints if port in ports_in_use.get(address, ())
        }
        return [
            f"another program listens on port {port} of {node}, where the job expects one of its own trees"
            for node, port in sorted(conflicts)
        ]
