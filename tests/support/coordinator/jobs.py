"""What `test_jobs.py` shares with other tests."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

from cw_snapshot._system.build import this_build
from cw_snapshot.coordinator.cluster.agents import Cluster, NodeUnreachableError
from cw_snapshot.coordinator.protocol.tls import TlsIdentity
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from tests.support.coordinator.scripted_agents import preparing


class Agent:
    """One that answers at once, or is dead."""

    def __init__(self, facts: wire.NodeFacts | None) -> None:
        self.facts = facts
        self.ended: list[int] = []
        self.questions = 0

    def job(self, job: str, tree: int) -> wire.JobFacts:
        self.questions += 1
        self.describe(job, timedelta())
        return wire.JobFacts(state=wire.JobFacts.RUNNING)

    def describe(self, job: str, limit: timedelta = timedelta(), epoch: int = 0) -> wire.NodeFacts:
        if self.facts is None:
            raise NodeUnreachableError(node="it", address="nowhere", why="it is dead")
        facts = wire.NodeFacts(version=this_build().version)
        facts.MergeFrom(self.facts)
        return facts

    def settle(self, operation: str, outcome: str | None) -> SimpleNamespace:
        self.describe("")
        return SimpleNamespace(verdict="")

    def end(self, job: str, tree: int, grace: timedelta, epoch: int = 0, *, stops_job=False) -> wire.JobFacts:
        if self.facts is None:
            raise NodeUnreachableError(node="it", address="nowhere", why="it is dead")
        self.ended.append(tree)
        return wire.JobFacts(state=wire.JobFacts.ENDED)


class Agents(Cluster):
    """A cluster without a network."""

    @contextmanager
    def connect(self, nodes: Sequence[str]) -> Iterator[dict[str, Any]]:
        yield {node: preparing(self.nodes[node]) for node in nodes}


def cluster(**facts: wire.NodeFacts | None) -> Agents:
    agents = {node: Agent(found) for node, found in facts.items()}
    return Agents(cast("Mapping[str, str]", agents), TlsIdentity(Path(), Path(), Path()))


IDLE = wire.NodeFacts()
