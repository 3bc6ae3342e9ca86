"""Check, before the pause, that the network between containers passes TCP flows without a SYN.

A migrated connection goes on between a new pair of addresses, for which no firewall has seen a handshake. One
that stops such flows, as Calico's eBPF mode does, would end the job after the commit.

The check tests up to three paths for each tree, and waits 10 s. The kernel's connection tracking sees the
test's flows, but not those whose addresses a migration translates. So a firewall rule on `ct state` may treat
the two differently.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

from cw_snapshot.coordinator.cluster.agents import AgentClient, Cluster
from cw_snapshot.coordinator.cluster.calls.rounds import ask_all
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.messages.containers import (
    CONTAINER_FLOW,
    ContainerFlowAnswer,
    ContainerFlowQuestion,
)
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.findings import Finding, refusal

_PORTS = range(32768, 61000)
"""Linux's ephemeral ports, which a job does not bind by number."""
_WHAT = (
    "the network stops TCP flows without a SYN between the job's containers: "
    "the job's connections would be lost"
)
_FIX = (
    "allow all TCP ports between the containers, in both directions. "
    "Let the network accept flows without a SYN: run Calico "
    "without its eBPF mode, remove firewall rules against such flows, and set "
    "net.netfilter.nf_conntrack_tcp_loose = 1. Pass --force if the job reconnects, "
    "or if the network passes such flows on the job's own ports. A restore needs such flows too"
)


@dataclass(frozen=True, slots=True)
class FlowEnd:
    """One end of a connection after the migration."""

    node: str
    tree: int
    standby: str
    """The standby that is to receive the tree, as PID-STARTTIME; empty if the tree stays."""
    address: str

    def __str__(self) -> str:
        return f"{self.address} on {self.node}"


def check_container_flows(
    job: str, cluster: Cluster, pairs: Sequence[tuple[FlowEnd, FlowEnd]], used: Collection[int]
) -> tuple[list[Finding], list[str]]:
    """Send a flow each way between each pair, since either end may send first. Return refusals, and notes
    on what could not be checked.

    :param used: the ports of the migrating trees, which must stay free.
    """
    directions = []
    for first, second in pairs:
        directions += [(first, second), (second, first)]
    free_ports = [port for port in _PORTS if port not in used] or _PORTS
    with cluster.connect([sender.node for sender, _ in directions]) as clients:
        probes = {
            direction: partial(_probe, job, clients, *direction, runtime.random().choices(free_ports, k=2))
            for direction in directions
        }
        answers = ask_all(probes, only_reads=True)
    refusals = []
    problems = set()
    for (sender, receiver), answer in answers.items():
        if isinstance(answer, CwError):
            problems.add(answer.message)
        elif answer["problem"]:
            problems.add(answer["problem"])
        elif answer["stopped"]:
            evidence = f"from {sender} to {receiver}: {answer['stopped']}"
            refusals.append(refusal("restored-flows", _WHAT, evidence, _FIX))
    return refusals, [f"not checked whether migrated TCP connections pass: {why}" for why in sorted(problems)]


def _probe(
    job: str, clients: Mapping[str, AgentClient], sender: FlowEnd, receiver: FlowEnd, ports: Sequence[int]
) -> ContainerFlowAnswer:
    """Have the receiver open its end of a flow, and then have the sender send on it.

    In the answer, `problem` says why the test could not be made, and `stopped` why the network counts as
    having blocked the flow. Both are empty if the flow has passed.
    """
    sender_port, receiver_port = ports
    ends = {sender: (sender.address, sender_port), receiver: (receiver.address, receiver_port)}
    started_at = runtime.monotonic()
    for local, peer in ((receiver, sender), (sender, receiver)):
        question = ContainerFlowQuestion(
            job=job,
            tree=local.tree,
            standby=local.standby,
            own=ends[local],
            peer=ends[peer],
            sends=local is sender,
        )
        answer = clients[local.node].ask(CONTAINER_FLOW, question, deadlines.FLOW_HELD)
        if answer["problem"]:
            return answer
    if answer["stopped"] and runtime.monotonic() - started_at >= deadlines.FLOW_HELD.total_seconds():
        return {"problem": "the agents were too slow", "stopped": ""}  # the receiver may have closed its end
    return answer
