"""What a node costs a witness when its lease begins, and a policy runner that watches it."""

from __future__ import annotations

import multiprocessing
import resource
import socket
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from datetime import timedelta
from multiprocessing.connection import Connection
from pathlib import Path
from unittest.mock import patch

from benchmarks.report import Row
from benchmarks.scale.costs import Cost, growth, measured
from cw_snapshot.coordinator.cluster.agents import AgentClient, Cluster
from cw_snapshot.coordinator.cluster.tree_watch import TreeWatch
from cw_snapshot.coordinator.config.settings import Settings
from cw_snapshot.coordinator.node import agent, server
from cw_snapshot.coordinator.node.lease_witness import LeaseWitness
from cw_snapshot.coordinator.protocol import lease_renewals
from cw_snapshot.coordinator.protocol.lease_rules import Lease
from cw_snapshot.coordinator.protocol.messages.records import lease_json
from cw_snapshot.coordinator.protocol.tls import TlsIdentity
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.coordinator.protocol.wire import service
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.lab import certificates

_NODE = "n1"
_RUNNING = wire.JobFacts(state=wire.JobFacts.RUNNING)


def _witness(nodes: int) -> Cost:
    """Measure the first grants of guards whose requests have all arrived."""
    lease = Lease("job", 1, 0, "", nodes, 30.0, {_NODE: ""}, "ab" * 32)
    requests = [
        lease_renewals.Renewal("job", 1, f"{tree:016x}", tree, f"n{tree}", _NODE, 1.0).signed(
            lease_renewals.ASK, lease.key
        )
        for tree in range(nodes)
    ]
    with tempfile.TemporaryDirectory() as folder:
        witness = LeaseWitness(_NODE, Path(folder))
        witness.answer({"job": "job", "admit": lease_json(lease), "gone": []})
        with measured("a witness's first grants", "node", nodes) as cost:
            grants = witness.renew(requests)
    if not all(grants):
        raise RuntimeError("a request was refused")
    return cost


class _Agent(agent.Agent):
    def start_services(self, address: str) -> None:
        pass

    def job(self, request: wire.JobQuery) -> wire.JobFacts:
        return _RUNNING


def _identity(folder: Path, name: str) -> TlsIdentity:
    return TlsIdentity(folder / "ca.pem", folder / f"{name}.pem", folder / f"{name}.key")


def _serve(folder: Path, address: str, parent: Connection) -> None:
    """Play the agents of all nodes, until the parent hangs up."""
    one = _Agent(_NODE, Settings(state_dir=folder))
    with (
        patch.object(agent, "_WATCH_INTERVAL", timedelta(seconds=2)),
        patch.object(server, "recover_dead_operations"),
        patch.object(one.workers, "keep_ready"),
    ):
        serving = server.serve(one, address, _identity(folder, _NODE), lambda: parent.send(None))
        parent.poll(None)
        serving.stop(None).wait()


@dataclass(frozen=True, slots=True)
class _OneAgent(Cluster):
    """Opens a connection of its own for each node, but all to one agent."""

    @contextmanager
    def connect(
        self, nodes: Sequence[str], options: Sequence[tuple[str, int]] = ()
    ) -> Iterator[dict[str, AgentClient]]:
        one, options = Cluster(self.nodes, self.identity), [*options, ("grpc.use_local_subchannel_pool", 1)]
        with ExitStack() as held:
            yield {node: held.enter_context(one.connect([_NODE], options))[_NODE] for node in nodes}


def _watch(cluster: Cluster, nodes: int, seconds: float) -> Cost:
    job = ClusterJob("job", 0, [f"n{tree}" for tree in range(nodes)], [], "")
    with ExitStack() as held:
        watches = []
        for at in range(0, nodes, 32):  # one agent answers no more handshakes in time
            part = replace(job, nodes=job.nodes[at : at + 32])
            watches.append(
                watch := TreeWatch(part, cluster, dict.fromkeys(range(32), _RUNNING), lambda: None)
            )
            held.callback(watch.close)
            deadline = time.monotonic() + service.WATCH_REPEAT.total_seconds()
            while not watch.complete and time.monotonic() < deadline:
                time.sleep(0.01)
        with measured("a policy's watch", "node-second", nodes * seconds) as cost:
            time.sleep(seconds)
        if any(watch.changed or not watch.complete for watch in watches):
            raise RuntimeError("the agent did not answer in time: the machine is too busy")
    return cost


def _watches(sizes: Sequence[int], seconds: float) -> list[Cost]:
    most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        certificates.write_certificates("bench", {_NODE: "127.0.0.1"}, folder)
        with socket.create_server(("127.0.0.1", 0)) as probe:
            address = f"127.0.0.1:{probe.getsockname()[1]}"
        ours, theirs = multiprocessing.Pipe()
        child = multiprocessing.get_context("spawn").Process(target=_serve, args=(folder, address, theirs))
        child.start()
        theirs.close()
        try:
            ours.recv()
            cluster = _OneAgent({_NODE: address}, _identity(folder, "coordinator"))
            return [_watch(cluster, nodes, seconds) for nodes in sizes]
        finally:
            ours.close()
            child.join()


def measure(quick: bool) -> list[Cost | Row]:
    sizes, seconds = ((12, 120), 1.0) if quick else ((128, 1280), service.WATCH_REPEAT.total_seconds())
    results: list[Cost | Row] = []
    for few, many in ([_witness(128), _witness(1280)], _watches(sizes, seconds)):
        name = f"{few.name}: time for a node, with ten times the nodes"
        each = (cost.cpu / cost.count for cost in (few, many))
        results += [few, many, growth(name, *each, unit="s", most=None if quick else 1.3)]
    return results
