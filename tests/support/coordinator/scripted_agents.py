"""Agents whose answers a test writes down."""

from __future__ import annotations

from contextlib import nullcontext
from copy import copy
from functools import partial
from types import SimpleNamespace

from cw_snapshot.coordinator.cluster.agents import NodeUnreachableError


class ScriptedAgents:
    """Stands in for a `Cluster`. A node gives its entry in `answers` to any call, or is silent."""

    def __init__(self, *nodes: str) -> None:
        self.nodes = dict.fromkeys(nodes, "")
        self.answers = {}
        self.calls = []
        """The node, the topic or method, and the arguments."""

    def only(self, nodes):
        part = copy(self)
        part.nodes = dict.fromkeys(nodes, "")
        return part

    def connect(self, nodes):
        assert set(nodes) <= self.nodes.keys()
        return nullcontext({node: self._client(node) for node in nodes})

    def _client(self, node):
        client = SimpleNamespace(
            ask=lambda topic, question, _limit=None: self._call(node, topic, question),
            end=partial(self._call, node, "End"),
            describe=partial(self._call, node, "Describe"),
        )
        return preparing(client)

    def _call(self, node, name, *arguments):
        self.calls.append((node, name, *arguments))
        if node not in self.answers:
            raise NodeUnreachableError(node=node, address=node, why="timeout")
        return self.answers[node]


def preparing(client):
    """Give a stand-in for an `AgentClient` the methods that prepare calls for `ask_all`, and return it."""

    def prepare(method, *arguments, **named):
        return partial(getattr(client, method), *arguments, **named)

    for method in ("ask", "describe", "end", "job", "links", "settle"):
        setattr(client, f"{method}_call", partial(prepare, method))
    return client
