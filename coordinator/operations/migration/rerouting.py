"""Compute how a job's connections follow its migrating trees to their new IP addresses: which addresses
change in those trees' criu images, and which address translations and port redirections each tree needs. This
module does no I/O.

The peer addresses in its input have earlier translations undone already
(snapshot/network/translation/real_addresses.py), so each identifies one node.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from ipaddress import ip_address
from itertools import chain
from typing import Any

from cw_snapshot.coordinator.operations.placement import FIRST_EPHEMERAL_PORT, Interfaces, pair_interfaces
from cw_snapshot.coordinator.operations.remembered_addresses import listening_ports
from cw_snapshot.coordinator.protocol.node_requests import AddressTables
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.snapshot.findings import TCP_OUTSIDE, Finding, Severity
from cw_snapshot.snapshot.kernel.net.tcp_diag import TcpState
from cw_snapshot.snapshot.network.tcp import in_transit
from cw_snapshot.snapshot.network.tcp.in_transit import InTransitEnd
from cw_snapshot.snapshot.network.translation import former_changes
from cw_snapshot.snapshot.network.translation.real_addresses import flow_of
from cw_snapshot.snapshot.network.translation.route_records import Flow, Redirect, RouteChanges

Sockets = Mapping[int, Sequence[Mapping[str, Any]]]
"""By tree number: a JSON description of each socket of a migrating tree, as
snapshot/images/metadata/describe.py makes it.
"""

_ANY_IPV4 = str(ip_address(0))
_CONNECTING = f"{TcpState.SYN_SENT:d}"
_RECEIVING = ("established", f"{TcpState.FIN_WAIT1:d}", f"{TcpState.FIN_WAIT2:d}")
"""The socket states in which data may still arrive."""
_Port = tuple[str, str, int]
"""A port at which a migrating tree can be reached: protocol (`tcp` or `udp`), IP address and port number."""


@dataclass(frozen=True, slots=True)
class _RoutingInputs:
    """The data from which a migration's changes to the address translation of all trees are computed."""

    sockets: Sockets
    after: ClusterJob
    peers: dict[str, list[Flow]]
    """The TCP connections of the migrating trees, each written from the peer's side (the peer's address and
    port as the local ones). The key is the peer's IP address.
    """
    outside: dict[int, list[Flow]]
    """The TCP connections of each migrating tree to peers outside the job, which the migration resets."""


class Rerouting:
    """Computes how a job's IP addresses change in one migration, and how each tree must translate them to
    keep its connections.

    :param moves: the destination of each source node.
    :param interfaces: by node, the network interfaces and addresses of the job's nodes and the destinations.
    """

    def __init__(
        self, job: ClusterJob, moves: Mapping[str, str], interfaces: Mapping[str, Interfaces]
    ) -> None:
        self._job = job
        self._moves = moves
        self._interfaces = interfaces
        self._addresses = {n: [a for each in nics.values() for a in each] for n, nics in interfaces.items()}
        self._table_of_source = {
            old: pair_interfaces(interfaces[old], interfaces[new]) for old, new in moves.items()
        }
        # An address that every node has, such as docker0's, stays as it is.
        self._new_addresses = {
            old: new for own in self._table_of_source.values() for old, new in own.items() if old != new
        }
        self._arriving = taken = {address for node in moves.values() for address in self._addresses[node]}
        self._retired = sorted(taken & set(job.former_addresses))
        self._former = {
            address: self._new_address(to)
            for address, to in job.former_addresses.items()
            if address not in taken
        }
        self._former_changes = former_changes.between(job.former_addresses, self._former)
        self._former_of: dict[str, list[str]] = {}
        """The former addresses that lead to each address of a source."""
        for address, to in job.former_addresses.items():
            if to in self._new_addresses:
                self._former_of.setdefault(to, []).append(address)
        self._cached_inputs: _RoutingInputs | None = None
        self._listeners: dict[int, Sequence[str]] = {}

    @property
    def displaced(self) -> dict[str, int]:
        """The addresses of destinations that were the first node of a tree that stays, with that tree. A
        restore has redirected them to it as a whole, which can't go on.
        """
        job = self._job
        staying = reversed([(tree, node) for tree, node in enumerate(job.nodes) if node not in self._moves])
        tree_at = {address: tree for tree, node in staying for address in self._addresses[node]}
        # If an older release has moved the job, any earlier node may be the first.
        return {
            address: tree
            for address in self._retired
            if (tree := tree_at.get(job.former_addresses[address])) is not None
            if not job.first_nodes or address in self._addresses.get(job.first_nodes[tree], ())
        }

    @property
    def known_at_destinations(self) -> set[int]:
        """The trees that stay, and that the job knows by a destination's address, on all ports or on some."""
        job = self._job
        redirect_targets = {to for _, address, _, to in job.redirects if address in self._arriving}
        staying = (tree for tree, node in enumerate(job.nodes) if node not in self._moves)
        redirected = {
            tree for tree in staying if redirect_targets.intersection(self._addresses[job.nodes[tree]])
        }
        return redirected | set(self.displaced.values())

    def keep_ports(self, tree: int, listeners: Sequence[str]) -> None:
        """Keep these TCP listeners of a tree in :attr:`known_at_destinations` reachable there."""
        self._listeners[tree] = listeners

    def kept_ports(self, sockets: Sockets) -> list[Redirect]:
        """Return the redirections for :meth:`keep_ports`, but for ports that the arriving tree has."""
        arriving = {(self._new_addresses[a], port) for kind, a, port in self._ports(sockets) if kind == "tcp"}
        return [
            Redirect("tcp", address, port, to)
            for address, tree in self.displaced.items()
            for to in [self._job.former_addresses[address]]
            for port in sorted(listening_ports(self._listeners.get(tree, ()), [to]))
            if (address, port) not in arriving
        ]

    def _new_address(self, address: str) -> str:
        return self._new_addresses.get(address, address)

    def address_tables(self, tree: int) -> AddressTables:
        """Return the address changes to make in a migrating tree's criu images."""
        return AddressTables(
            self._table_of_source.get(self._job.nodes[tree], {}), self._new_addresses, {}, self._former
        )

    def peers(self, tree: int, sockets: Sockets) -> list[tuple[str, int, str]]:
        """Return the paths that a migrating tree's TCP connections to the job's other nodes will take: its
        own new address, a tree of the other node, and that tree's address after the migration.
        """
        nodes = self._job.nodes
        tree_at = {address: other for other, node in enumerate(nodes) for address in self._addresses[node]}
        paths = (
            (self._new_addresses[flow.local], tree_at[flow.remote], self._new_address(flow.remote))
            for flow, _ in _flows(sockets[tree])
            if flow.kind == "tcp" and flow.local in self._new_addresses
            if flow.remote in tree_at and flow.remote not in self._addresses[nodes[tree]]
        )
        return list(dict.fromkeys(paths))

    def used_ports(self, sockets: Sockets) -> set[int]:
        """Return the local ports of the migrating trees."""
        return {flow.local_port for described in sockets.values() for flow, _ in _flows(described)}

    def findings(self, sockets: Sockets, *, resets_idle: bool = False) -> list[Finding]:
        """Return findings about the sockets and addresses that the migration would break.

        :param resets_idle: an idle connection to a process outside the job is no refusal.
        """
        idle = _idle(sockets) if resets_idle else set()
        found = [finding for tree in sockets for finding in self._findings(tree, sockets, idle)]
        lost = [a for a in self._retired if self._new_address(self._job.former_addresses[a]) != a]
        if lost:
            ports = ", ".join(map(str, sorted({one.port for one in self.kept_ports(sockets)})))
            unknown = 0 in self.displaced.values() and 0 not in self._listeners  # its agent is too old
            found.append(
                Finding(
                    "former-node",
                    Severity.REFUSAL if unknown else Severity.WARNING,
                    "other ranks ran on the destination before the job was restored: new connections to "
                    "their old address will no longer reach them"
                    + (f", except those to TCP port {ports}" if ports else ""),
                    ", ".join(f"{a} leads to {self._job.former_addresses[a]}" for a in lost),
                    "if the job dials other ports of that address, for example of MASTER_ADDR, choose "
                    "another node, or first migrate those ranks back to the destination",
                )
            )
        return list(dict.fromkeys(found))

    def _findings(self, tree: int, sockets: Sockets, idle: Collection[Flow]) -> Iterator[Finding]:
        node = self._job.nodes[tree]
        outside = set(self._leading_outside(tree, sockets))
        for flow, _ in _flows(sockets[tree]):
            where = f"tree {tree}: {flow.kind} {flow.local}:{flow.local_port}"
            local = ip_address(flow.local)
            if flow.local not in self._table_of_source[node] and not (
                local.is_loopback or local.is_unspecified
            ):
                yield Finding(
                    "no-such-address",
                    Severity.REFUSAL,
                    f"the job uses an address of {node} for which {self._moves[node]} has no counterpart",
                    where,
                    "migrate to a node with the same interfaces and address families",
                )
            elif flow in outside:
                evidence = f"{where} -> {flow.remote}:{flow.remote_port}"
                yield _outside_finding(flow.kind, evidence, may_reset=flow in idle)

    def _needs_no_peer(self, flow: Flow, state: str) -> bool:
        """One that is connecting starts over. A peer that has closed may have been a process of the job."""
        peer_has_closed = flow.kind == "tcp" and state not in _RECEIVING
        peer_was_here = ip_address(flow.local).is_loopback or flow.remote in self._new_addresses
        return state == _CONNECTING or (peer_has_closed and peer_was_here)

    def _leading_outside(self, tree: int, sockets: Sockets) -> Iterator[Flow]:
        nodes = self._job.nodes
        node = self._job.nodes[tree]
        kept = {a for n in nodes if n not in self._moves for a in self._addresses[n]}
        kept -= set(self._addresses[node])
        ends = {
            f[:3]
            for t in sockets
            for f, _ in _flows(sockets[t])
            if nodes[t] == node or f.local in self._new_addresses
        }
        ends |= set(self._ports(sockets))
        wild = {(kind, port) for kind, address, port in ends if ip_address(address).is_unspecified}
        for flow, state in _flows(sockets[tree]):
            if not flow.remote_port or flow.remote in kept:
                continue
            peer_moves_along = (flow.kind, flow.remote, flow.remote_port) in ends or (
                ip_address(flow.local).is_loopback and (flow.kind, flow.remote_port) in wild
            )
            if not (peer_moves_along or self._needs_no_peer(flow, state)):
                yield flow

    def refuse_lost(
        self, sockets: Sockets, ends: Sequence[InTransitEnd], *, resets_idle: bool = False
    ) -> list[str]:
        """Check that the migration loses no TCP connection between processes of the job.

        :param sockets: the sockets that criu has dumped, by migrating tree.
        :param ends: the connection ends that criu could not dump, because they are not yet accepted, or
            closed.
        :param resets_idle: leave idle connections out of the result.
        :returns: a line for each connection to a process outside the job, which the migration would reset.
        :raises ConnectionInTransitError: a connection within the job would be lost.
        """
        job_addresses = {address for node in self._job.nodes for address in self._addresses[node]}
        queued = [end for end in ends if end.queued and not end.empty]
        in_transit.refuse(end for end in queued if end.within_node or end.remote in job_addresses)
        if ends:  # the trees that stay check for themselves
            moving = {flow.local for described in sockets.values() for flow, _ in _flows(described)}
            in_transit.refuse(in_transit.awaited(in_transit.sent_to(ends, moving), _receiving_ports(sockets)))
        outside = [flow for flows in self._inputs(sockets).outside.values() for flow in flows]
        if outside and resets_idle:
            idle = _idle(sockets)
            outside = [flow for flow in outside if flow not in idle]
        lines = [f"{flow.local}:{flow.local_port} -> {flow.remote}:{flow.remote_port}" for flow in outside]
        return lines + in_transit.evidence_lines(queued)

    def routes(self, tree: int, sockets: Sockets, *, has_former: bool = False) -> RouteChanges:
        """Return how one tree of the job, migrating or not, must change its network address translation, so
        that its connections keep working once the migrating trees have their new IP addresses.

        :param has_former: its node has the job's former addresses, and needs only their changes.
        """
        inputs = self._inputs(sockets)
        moving = self._job.nodes[tree] in self._moves
        here = self._addresses[inputs.after.nodes[tree]]
        own = [flow for flow, _ in _flows(sockets.get(tree, ())) if flow.remote_port]
        routes: RouteChanges = {
            "moves": self._new_addresses,
            "here": here,
            "connections": [] if moving else [list(f) for a in here for f in inputs.peers.get(a, ())],
            "own": [
                list(f._replace(local=self._new_address(f.local), remote=self._new_address(f.remote)))
                for f in own
            ],
            "outside": [[f.local_port, f.remote_port] for f in inputs.outside.get(tree, ())],
            "aliases": inputs.after.aliases,
            "redirects": inputs.after.redirects,
            "retired": [
                a
                for a in self._retired
                if not moving and self._job.former_addresses[a] not in self._new_addresses
            ],
            "former": self._former if self._job.restored_from or self._job.former_addresses else None,
        }
        return {**routes, "former": None, "former_changes": self._former_changes} if has_former else routes

    def outside_ends(self, tree: int, sockets: Sockets) -> list[list[Any]]:
        """Return the addresses and ports of a migrating tree's connections to processes outside the job."""
        flows = self._inputs(sockets).outside[tree]
        return [[flow.local, flow.local_port, flow.remote, flow.remote_port] for flow in flows]

    def job_after(self, sockets: Sockets) -> ClusterJob:
        """Return the job's record as it will be after the migration."""
        return self._inputs(sockets).after

    def _inputs(self, sockets: Sockets) -> _RoutingInputs:
        """Return the data from which each tree's address translation is computed. It is gathered once and not
        for each tree, because the job is paused meanwhile.
        """
        if self._cached_inputs is None or self._cached_inputs.sockets != sockets:
            peers: dict[str, list[Flow]] = {}
            for f in (flow for described in sockets.values() for flow, _ in _flows(described)):
                if f.kind == "tcp" and f.remote_port and f.local in self._new_addresses:
                    mirrored = Flow(f.kind, f.remote, f.remote_port, f.local, f.local_port)
                    peers.setdefault(f.remote, []).append(mirrored)
            ports = list(self._ports(sockets))
            after = replace(
                self._job,
                nodes=[self._moves.get(node, node) for node in self._job.nodes],
                former_addresses=self._former,
                redirects=_redirects_json(
                    chain(self._redirects(ports), self.kept_ports(sockets), self._other_ports())
                ),
                aliases=_redirects_json(self._aliases(ports)),
            )
            outside = {
                tree: [flow for flow in self._leading_outside(tree, sockets) if flow.kind == "tcp"]
                for tree in sockets
            }
            self._cached_inputs = _RoutingInputs(dict(sockets), after, peers, outside)
        return self._cached_inputs

    def _ports(self, sockets: Sockets) -> Iterator[_Port]:
        """Yield the ports at which the migrating trees can be reached before the migration."""
        for tree, described in sockets.items():
            moving_addresses = [
                address
                for address in self._table_of_source[self._job.nodes[tree]]
                if address in self._new_addresses
            ]
            for flow, state in _flows(described):
                if flow.kind == "udp" or state == "listening":
                    for address in moving_addresses:
                        if flow.local in (address, "::") or (flow.local == _ANY_IPV4 and ":" not in address):
                            yield flow.kind, address, flow.local_port

    def _addresses_returned_to(self) -> set[str]:
        """Return the addresses of the nodes to which a tree moves that was started there."""
        pairs = zip(self._job.first_nodes, self._job.nodes, strict=False)
        homes = (first for first, present in pairs if self._moves.get(present) == first)
        return {address for node in homes for address in self._addresses[node]}

    def _redirects(self, ports: Sequence[_Port]) -> Iterator[Redirect]:
        before = [one for one in map(Redirect._make, self._job.redirects) if one.port]
        # A UDP redirect leads to the port's alias, which never changes.
        yield from (
            r
            for r in before
            if r.kind == "udp" or not (r.to in self._new_addresses or self._is_in_the_way(r))
        )
        fresh = []
        homes = self._addresses_returned_to()
        for kind, address, port in ports:
            former = self._former_of.get(address, [])
            if kind == "udp":
                fresh += [Redirect(kind, a, port, address) for a in former]
                continue
            known = [r.address for r in before if (r.kind, r.to, r.port) == (kind, address, port)]
            new = self._new_addresses[address]
            # Else it is back where the job has always known it.
            if known[:1] != [new] or (self._job.first_nodes and new not in homes):
                yield from (Redirect(kind, a, port, new) for a in known)
                fresh += [Redirect(kind, a, port, new) for a in former if a in self._retired]
                fresh.append(Redirect(kind, address, port, new))
        yield from fresh

    def _is_in_the_way(self, redirect: Redirect) -> bool:
        """Return whether a TCP redirect is for a closed listener, at a port that the kernel may give to a
        listener of the arriving tree. That one would never be reached.
        """
        if redirect.address not in self._arriving or redirect.port < FIRST_EPHEMERAL_PORT:
            return False
        trees = [tree for tree, node in enumerate(self._job.nodes) if redirect.to in self._addresses[node]]
        if not trees or not all(tree in self._listeners for tree in trees):  # an older agent has not said
            return False
        return not any(
            redirect.port in listening_ports(self._listeners[tree], [redirect.to]) for tree in trees
        )

    def _other_ports(self) -> Iterator[Redirect]:
        """Yield, with port 0, where all other TCP ports lead of the addresses that migrations have left."""
        job = self._job
        nodes_after = [self._moves.get(node, node) for node in job.nodes]
        targets = {address: self._new_address(to) for _, address, port, to in job.redirects if not port}
        targets |= self._new_addresses
        # A first node's addresses belong to its tree, whichever tree leaves that node now.
        for first, node_after in reversed(list(zip(job.first_nodes, nodes_after, strict=False))):
            if first in self._moves:
                targets |= pair_interfaces(self._interfaces[first], self._interfaces[node_after])
        in_use = {address for node in nodes_after for address in self._addresses[node]}
        return (Redirect("tcp", address, 0, to) for address, to in targets.items() if address not in in_use)

    def _aliases(self, ports: Sequence[_Port]) -> Iterator[Redirect]:
        old_aliases = [Redirect(*fields) for fields in self._job.aliases]
        yield from (alias for alias in old_aliases if alias.to not in self._new_addresses)
        known_addresses = {(alias.to, alias.port): alias.address for alias in old_aliases}
        for kind, address, port in ports:
            if kind == "udp":
                yield Redirect(
                    kind, known_addresses.get((address, port), address), port, self._new_addresses[address]
                )


def _redirects_json(redirects: Iterator[Redirect]) -> list[list[Any]]:
    """Return the redirections of migrated ports to their new addresses, as JSON. Of two trees that had the
    same port at one address, the first keeps it.
    """
    found: dict[_Port, Redirect] = {}
    for each in redirects:
        found.setdefault(each[:3], each)
    return [list(each) for each in found.values() if each.address != each.to]


def _flows(sockets: Sequence[Mapping[str, Any]]) -> Iterator[tuple[Flow, str]]:
    """Yield the open TCP and UDP sockets that have a port, with their state."""
    for described in sockets:
        if (
            described["kind"] in ("tcp", "udp")
            and described["state"] != "closed"
            and (flow := flow_of(described)).local_port
        ):
            yield flow, described["state"]


def _receiving_ports(sockets: Sockets) -> set[tuple[int, int]]:
    """Return the local and the remote port of each connection that may still get data."""
    flows = (
        flow for described in sockets.values() for flow, state in _flows(described) if state in _RECEIVING
    )
    return {(flow.local_port, flow.remote_port) for flow in flows}


def _idle(sockets: Sockets) -> set[Flow]:
    """Return the connections that are known to be idle. Agents of the first three releases don't say."""
    return {flow_of(one) for described in sockets.values() for one in described if one.get("idle")}


def _outside_finding(kind: str, evidence: str, *, may_reset: bool) -> Finding:
    if kind == "udp":
        what = "a UDP socket is connected to a process outside the job, which will see a new source address"
        return Finding("udp-outside", Severity.WARNING, what, evidence)
    if may_reset:
        what = "an idle connection to a process outside the job is reset, as a restart would reset it"
        return Finding(TCP_OUTSIDE, Severity.WARNING, what, evidence)
    return Finding(
        TCP_OUTSIDE,
        Severity.REFUSAL,
        "a connection to a process outside the job can't be migrated: it would be reset",
        evidence,
        "close the connection first. If the program reconnects, "
        "--or-restart accepts an idle connection, and --force accepts any connection",
    )
