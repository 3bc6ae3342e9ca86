"""Finds and removes the conntrack entries and closed sockets that would disturb migrated connections."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import permutations

from cw_snapshot.snapshot.kernel.net import conntrack, tcp_diag
from cw_snapshot.snapshot.network import socket_peers
from cw_snapshot.snapshot.network.translation import real_addresses
from cw_snapshot.snapshot.network.translation.route_records import Flow, RouteChanges, RouteRecord


def forget_pending_connects(before: RouteRecord, routes: RouteChanges) -> None:
    """Delete the conntrack entries of unanswered connects to redirected ports that lead to a source node.

    NAT is decided at a connection's first SYN, which the source node has dropped. A SYN that was repeated
    just now leads to the target node already, and must stay tracked.
    """
    ports = {port for _, _, port, _ in (*before.redirects, *routes["redirects"])}
    if ports:
        dialling = tcp_diag.sockets(tcp_diag.TcpState.SYN_SENT)
        redirected = (_ends_of(sock) for sock in dialling if sock.remote_port in ports)
        conntrack.forget_leading_to(routes["moves"], redirected)


def _ends_of(sock: tcp_diag.TcpSocket) -> conntrack.Endpoints:
    return sock.local, sock.local_port, sock.remote, sock.remote_port


def misleading_replies(
    tracked: Iterable[tuple[conntrack.Endpoints, conntrack.Endpoints]], record: RouteRecord
) -> list[conntrack.Endpoints]:
    """Find the conntrack entries that would lead a new TCP connection of this node elsewhere than its port is
    redirected to now, and return the ends of their replies.

    If tracking began during a connection, its entry may have the server as the origin. A later connection
    with the same ports then counts as that entry's reply, and is not redirected at all.

    :param tracked: the ends of each entry in its two directions.
    """
    leads_to = {
        (redirect.address, redirect.port): redirect.to
        for redirect in record.redirects
        if redirect.kind == "tcp"
    }
    replies = {}
    for directions in tracked:
        for request, reply in permutations(directions):
            flow = _flow_of(request)
            tracked_target, *_ = reply
            present_target = leads_to.get((flow.remote, flow.remote_port))
            if flow.local in record.here and present_target not in (None, str(tracked_target)):
                replies[flow] = reply
    # A connection in use may be another job's, and would break without its entry.
    return [replies[flow] for flow in closed_flows(replies, _flows_in_use)]


def _flow_of(ends: conntrack.Endpoints) -> Flow:
    local, local_port, remote, remote_port = ends
    return Flow("tcp", str(local), local_port, str(remote), remote_port)


def _flows_in_use() -> set[Flow]:
    """Return the TCP connections that are past their handshake, and are held or have data to deliver."""
    connected = tcp_diag.sockets(*tcp_diag.RECEIVING, *tcp_diag.DELIVERING, tcp_diag.TcpState.CLOSE_WAIT)
    return {_flow_of(_ends_of(sock)) for sock in connected if sock.inode or sock.unacknowledged > 1}


def closed_flows(flows: Iterable[Flow], list_open: Callable[[], set[Flow]] = socket_peers.flows) -> set[Flow]:
    """Return those of the flows that are not open. By default, a socket in any state keeps its flow open."""
    closed = set(flows)
    for _ in range(3):  # a listing may skip a socket when others come and go
        if closed:
            closed = closed - list_open()
    return closed


def forget(flows: Iterable[Flow]) -> None:
    """Delete the conntrack entries of those flows that are TCP connections."""
    conntrack.forget(real_addresses.conntrack_ends(flow) for flow in flows if flow.kind == "tcp")


def destroy_closed_twins(wires: Iterable[Flow]) -> None:
    """Destroy the closed sockets that have the ends which a tree's connections will have on the wire.

    An earlier incarnation may have left one for the node to which the peer now migrates. It repeats its FIN,
    and the migrated peer would accept that.
    """
    wire_ends = {real_addresses.conntrack_ends(wire) for wire in wires if wire.kind == "tcp"}
    closed = tcp_diag.sockets(*tcp_diag.DELIVERING)
    tcp_diag.destroy_closed(ends for ends in map(_ends_of, closed) if ends in wire_ends)
