"""Agents without a network, behind the real clients. Each has a real witness, on the test's clock."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from cw_snapshot._system.build import this_build
from cw_snapshot.coordinator.cluster.agents import Cluster, NodeUnreachableError
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.node.lease_witness import LeaseWitness
from cw_snapshot.coordinator.protocol import lease_renewals
from cw_snapshot.coordinator.protocol.lease_rules import Lease
from cw_snapshot.coordinator.protocol.messages import topics
from cw_snapshot.coordinator.protocol.messages.records import lease_json
from cw_snapshot.coordinator.protocol.tls import TlsIdentity
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.protocol.wire import service
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob

TERM = timedelta(seconds=30)


@dataclass
class Channel:
    node: str

    def get_state(self) -> None:
        pass

    async def close(self) -> None:
        pass


class Witnesses:
    """The nodes n1 to n5, of which the first three are the cluster file's witnesses."""

    def __init__(self, folder: Path, patch: pytest.MonkeyPatch) -> None:
        self.folder = folder
        self.time = 1000.0
        self.dead: set[str] = set()
        self.without_agent: set[str] = set()
        self.calls: Counter[str] = Counter()
        self.trees: dict[str, wire.JobFacts] = {}
        """What a node says of its trees, if they don't run."""
        self.on_job_call: Callable[[], Any] | None = None
        nodes = {f"n{number}": f"n{number}:7431" for number in range(1, 6)}
        self.cluster = Cluster(nodes, TlsIdentity(Path(), Path(), Path()), dict(list(nodes.items())[:3]))
        patch.setattr(lease_renewals, "now", lambda: self.time)
        patch.setattr(TlsIdentity, "client", lambda _: None)
        patch.setattr(runtime, "open_channel", lambda address, *_: Channel(address.partition(":")[0]))
        patch.setattr(service, "call", lambda channel, name, _: partial(self._call, channel.node, name))
        patch.setattr(runtime, "try_port", self._try_port)
        self.witnesses = {node: LeaseWitness(node, folder / node) for node in nodes}

    def _try_port(self, node: str, *_: Any) -> None:
        self.calls[node] += 1
        raise ConnectionRefusedError if node in self.without_agent else TimeoutError

    async def _call(self, node: str, name: str, request: Any, **_: Any) -> Any:
        self.calls[node] += 1
        if node in self.dead | self.without_agent:
            raise NodeUnreachableError(node=node, address=node, why="it is away")
        if name == "Describe":
            return wire.NodeFacts(version=this_build().version)
        if name == "Job":
            if self.on_job_call:
                await self.on_job_call()
            return self.trees.get(node, wire.JobFacts(state=wire.JobFacts.RUNNING))
        question = json.loads(request.json)
        if request.topic == topics.LEASE:
            return wire.Reply(json=json.dumps(self.witnesses[node].answer(question)))
        if request.topic == topics.RUNNING_TREES:
            return wire.Reply(json=json.dumps({"trees": []}))
        return wire.Reply(json=json.dumps({"jobs": self.witnesses[node].renewals(question["jobs"])}))

    def restart(self, node: str) -> None:
        self.dead.discard(node)
        self.witnesses[node] = LeaseWitness(node, self.folder / node)

    def start(self, name: str = "j", incarnation: int = 0, on: str = "n1 n2 n3") -> tuple[ClusterJob, Lease]:
        """Give a job on n4 and n5 a lease with the witnesses `on`. The dead ones miss it."""
        job = ClusterJob(name, incarnation, ["n4", "n5"], [], "2001", lease=TERM.total_seconds())
        addresses = {node: self.cluster.nodes[node] for node in on.split()}
        serial = 100 * (incarnation + 1)
        lease = Lease(name, serial, incarnation, job.started, 2, job.lease, addresses, f"{serial:08x}", True)
        for node in addresses.keys() - self.dead:
            self.witnesses[node].answer({"job": name, "admit": lease_json(lease), "gone": []})
        self.renew(lease)
        return job, lease

    def renew(self, lease: Lease, trees: tuple[int, ...] = (0, 1), blocked: str = "") -> set[str]:
        """Let a second pass, and the guards ask. Return the witnesses that grant the lease."""
        self.time += 1
        granting = set()
        for node in lease.witnesses.keys() - self.dead - self.without_agent - {blocked}:
            for tree in trees:
                guard = f"{lease.serial}-{tree}"
                request = lease_renewals.Renewal(
                    lease.job, lease.serial, guard, tree, f"n{4 + tree}", node, self.time
                )
                if self.witnesses[node].renew([request.signed(lease_renewals.ASK, lease.key)])[0]:
                    granting.add(node)
        return granting

    def recover_without(self, node: str, on: str = "n1 n2 n3") -> tuple[ClusterJob, Lease]:
        """Return a job that has got its second lease while a witness was dead. That one is just back."""
        self.start()
        self.dead.add(node)
        self.time += 2 * TERM.total_seconds()
        job, lease = self.start(incarnation=1, on=on)
        self.restart(node)
        return job, lease
