"""Find the sockets that can't follow a migrating tree, such as connections that leave the job. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from ipaddress import ip_address
from itertools import chain

from cw_snapshot.coordinator.operations.migration.addresses import (
    AddressChange,
    ReachablePort,
    Sockets,
    all_flows,
    flows_of,
)
from cw_snapshot.snapshot.findings import IDLE, TCP_OUTSIDE, Finding, Severity
from cw_snapshot.snapshot.kernel.net.tcp_diag import TcpState
from cw_snapshot.snapshot.network.translation.real_addresses import flow_of
from cw_snapshot.snapshot.network.translation.route_records import Flow

_CONNECTING = f"{TcpState.SYN_SENT:d}"
_RECEIVING = ("established", f"{TcpState.FIN_WAIT1:d}", f"{TcpState.FIN_WAIT2:d}")
"""The socket states in which data may still arrive."""


def socket_findings(
    change: AddressChange, tree: int, sockets: Sockets, idle: Collection[Flow]
) -> Iterator[Finding]:
    """Yield a finding for each such socket of one tree. The connections in `idle` may be reset."""
    node = change.job.nodes[tree]
    outside = set(leading_outside(change, tree, sockets))
    for flow, _ in flows_of(sockets[tree]):
        where = f"tree {tree}: {flow.kind} {flow.local}:{flow.local_port}"
        local = ip_address(flow.local)
        exists_at_destination = (
            flow.local in change.table_of_source[node] or local.is_loopback or local.is_unspecified
        )
        if not exists_at_destination:
            yield Finding(
                "no-such-address",
                Severity.REFUSAL,
                f"the job uses an address of {node} for which {change.moves[node]} has no counterpart",
                where,
                "migrate to a node with the same interfaces and address families",
            )
        elif flow in outside:
            evidence = f"{where} -> {flow.remote}:{flow.remote_port}"
            yield _outside_finding(flow.kind, evidence, may_reset=flow in idle)


def leading_outside(change: AddressChange, tree: int, sockets: Sockets) -> Iterator[Flow]:
    """Yield a migrating tree's connections to processes outside the job."""
    nodes = change.job.nodes
    node = nodes[tree]
    staying_addresses = change.addresses_of(other for other in nodes if other not in change.moves)
    staying_addresses -= set(change.addresses[node])

    moving_ends: set[ReachablePort] = set()
    for other_tree, described in sockets.items():
        for flow, _ in flows_of(described):
            # Another node's loopback and wildcard addresses can't be the peers of this tree.
            if nodes[other_tree] == node or flow.local in change.new_addresses:
                moving_ends.add((flow.kind, flow.local, flow.local_port))
    moving_ends |= set(change.ports(sockets))
    wildcard_ports = {
        (kind, port) for kind, address, port in moving_ends if ip_address(address).is_unspecified
    }

    for flow, state in flows_of(sockets[tree]):
        if not flow.remote_port or flow.remote in staying_addresses:
            continue
        peer_moves_along = (flow.kind, flow.remote, flow.remote_port) in moving_ends or (
            ip_address(flow.local).is_loopback and (flow.kind, flow.remote_port) in wildcard_ports
        )
        if not (peer_moves_along or _needs_no_peer(change, flow, state)):
            yield flow


def _needs_no_peer(change: AddressChange, flow: Flow, state: str) -> bool:
    """Return whether a connection can migrate although no tree holds its other end.

    A socket that is still connecting starts over. A peer that has closed may have belonged to the job.
    """
    peer_has_closed = flow.kind == "tcp" and state not in _RECEIVING
    peer_was_here = ip_address(flow.local).is_loopback or flow.remote in change.new_addresses
    return state == _CONNECTING or (peer_has_closed and peer_was_here)


def receiving_ports(sockets: Sockets) -> set[tuple[int, int]]:
    """Return the local and the remote port of each connection that may still get data."""
    return {(flow.local_port, flow.remote_port) for flow, state in all_flows(sockets) if state in _RECEIVING}


def idle_flows(sockets: Sockets) -> set[Flow]:
    """Return the connections that are known to be idle."""
    return {flow_of(socket) for socket in chain.from_iterable(sockets.values()) if socket.get("idle")}


def _outside_finding(kind: str, evidence: str, *, may_reset: bool) -> Finding:
    if kind == "udp":
        what = "a UDP socket is connected to a process outside the job, which will see a new source address"
        return Finding("udp-outside", Severity.WARNING, what, evidence)
    if may_reset:
        what = "an idle connection to a process outside the job is reset, as a restart would reset it"
        return Finding(TCP_OUTSIDE, Severity.WARNING, what, evidence, variant=IDLE)
    return Finding(
        TCP_OUTSIDE,
        Severity.REFUSAL,
        "a connection to a process outside the job can't be migrated: it would be reset",
        evidence,
        "close the connection first. If the program reconnects, "
        "--or-restart accepts an idle connection, and --force accepts any connection",
    )
