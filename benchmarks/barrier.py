"""How long all nodes of a job wait for each other, with many nodes.

Real are the coordinator's side of a take (barrier, conductor, streams, TLS); the agents are simulated, many
in one process, and have nothing to do: what is left is the time for messages to come and go. Agents and
coordinator share the processors of this machine.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from datetime import timedelta
from pathlib import Path
from statistics import median

from benchmarks.report import Report, Row, arguments, at_most
from cw_snapshot.coordinator.cluster.agents import Cluster
from cw_snapshot.coordinator.cluster.calls.rounds import answers_of, ask_all
from cw_snapshot.coordinator.host.resource_limits import raise_descriptor_limit
from cw_snapshot.coordinator.operations.agent_transport import AgentTransport
from cw_snapshot.coordinator.operations.phase_driver import PhaseDriver
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.barrier import TAKE, Barrier, BarrierOutcome, Phase
from cw_snapshot.coordinator.protocol.tls import TlsIdentity
from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.lab import certificates

NODES = (16, 256, 4096)
PROCESSES = 2
MOST_MS = 1000.0


@contextmanager
def agents(nodes: int) -> Iterator[Cluster]:
    """A cluster of so many simulated agents."""
    with tempfile.TemporaryDirectory(prefix="cw-bench-") as made, ExitStack() as stack:
        folder = Path(made)
        domains = [f"p{number}.bench" for number in range(min(PROCESSES, nodes))]
        certificates.write_certificates("bench", {f"*.{domain}": "127.0.0.1" for domain in domains}, folder)
        ports = {}
        for domain in domains:
            pair = [folder / f"*.{domain}.{kind}" for kind in ("pem", "key")]
            words = [sys.executable, "-m", "benchmarks.barrier_agents", folder / "ca.pem", *pair]
            process = stack.enter_context(
                subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            )
            assert process.stdout is not None
            ports[domain] = int(process.stdout.readline())
        names = (f"a{number}.{domains[number % len(domains)]}" for number in range(nodes))
        identity = TlsIdentity(folder / "ca.pem", folder / "coordinator.pem", folder / "coordinator.key")
        addresses = {name: f"127.0.0.1:{ports[name.partition('.')[2]]}" for name in names}
        yield Cluster(addresses, identity)


def one(cluster: Cluster, epoch: int) -> tuple[float, float, float]:
    """Milliseconds of one take from STOP: to the last vote on it, to the last node's GO; and for how long the
    node stood still that stood still for longest."""
    with cluster.connect(list(cluster.nodes)) as clients:
        answers_of(ask_all({node: client.describe for node, client in clients.items()}))
        begins = {
            node: wire.Begin(epoch=epoch, operation="bench", job="bench", take=wire.BeginTake())
            for node in clients
        }
        barrier = Barrier(epoch, clients, TAKE)
        links = AgentTransport(clients, begins)
        limits = deadlines.take_phases(timedelta(seconds=60))
        conductor = PhaseDriver(barrier, links, limits, lambda *_: None)
        done = conductor.run()
        assert barrier.outcome is BarrierOutcome.DONE, barrier.why
        links.finish(durable=True)
        assert not conductor.wait_for_participants(deadlines.GIVE_UP)
    heard = list(done.by_phase[Phase.GO].values())
    told = min(times[Phase.STOP] for times in heard)
    begun = done.times[Phase.OPEN]
    return (
        (done.times[Phase.STOP] - begun) * 1e3,
        (max(times[Phase.GO] for times in heard) - told) * 1e3,
        max(times[Phase.GO] - times[Phase.STOP] for times in heard) * 1e3,
    )


def main() -> int:
    options = arguments(__doc__ or "")
    raise_descriptor_limit()
    report = Report("barrier")
    whole = {}
    for nodes in NODES[:2] if options.quick else NODES:
        with agents(nodes) as cluster:
            runs = [one(cluster, epoch) for epoch in range(1, 3 if options.quick else 6)]
        vote, whole[nodes], still = (median(values) for values in zip(*runs, strict=True))
        notes = f"last vote on STOP {vote:.0f}, a node still {still:.0f}"
        report.add(at_most(f"barrier_{nodes}", whole[nodes], unit="ms", most=MOST_MS, notes=notes))
    few, many = min(whole), max(whole)
    growth = (whole[many] - whole[few]) / (many - few) * 1e3
    report.add(Row("barrier_per_node", growth, "µs"))
    return report.finish(options.json)


if __name__ == "__main__":
    sys.exit(main())
