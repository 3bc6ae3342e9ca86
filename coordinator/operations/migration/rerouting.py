"""Compute how a job's connections follow its migrating trees to their new IP addresses: which addresses
change in those trees' criu images, and which address translations and port redirections each tree needs. This
module does no I/O.

Terms (docs/internals/routes.md):

- A *former address* is one that the job had before a restore. It leads to a present address, on all ports.
- A *redirect* leads new connections from one port of an old address to the address that has that port now.
- An *alias* makes a migrated UDP port appear at the address that it had before its first migration.
- A tree's *first node* is the one on which it was started. The job knows the tree by that node's addresses.
- A former address is *retired* if a destination has it: the arriving tree must be reachable there.
- A tree is *displaced* if it stays where it is, while another tree migrates to its first node.

For example, tree 0 was started on node A and restored on B, so A's address is a former address that leads to
B. Now tree 1 migrates to A. That retires the address and displaces tree 0. Only the ports on which tree 0
listens are *kept*: each gets a redirect from A to B.

The peer addresses in the input have earlier translations undone already
(snapshot/network/translation/real_addresses.py), so each identifies one node.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from ipaddress import ip_address
from itertools import chain
from typing import Any

from cw_snapshot.coordinator.operations.placement import FIRST_EPHEMERAL_PORT, Interfaces, pair_interfaces
from cw_snapshot.coordinator.operations.remembered_addresses import listening_ports
from cw_snapshot.coordinator.protocol.node_requests import AddressTables
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.snapshot.finding_variants import as_variant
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
_ALL_OTHER_PORTS = 0
"""As a redirect's port: all TCP ports of the address that have no redirect of their own."""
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

    Call :meth:`keep_ports` first. :meth:`findings` then checks the sockets that the preflight has seen. In
    the pause, :meth:`refuse_lost`, :meth:`routes` and :meth:`job_after` use those that criu has dumped.

    :param moves: the destination of each source node.
    :param interfaces: by node, the network interfaces and addresses of the job's nodes and the destinations.
    """

    def __init__(
        self, job: ClusterJob, moves: Mapping[str, str], interfaces: Mapping[str, Interfaces]
    ) -> None:
        self._job = job
        self._moves = moves
        self._interfaces = interfaces
        self._addresses = {
            node: list(chain.from_iterable(nics.values())) for node, nics in interfaces.items()
        }
        self._table_of_source = {
            old: pair_interfaces(interfaces[old], interfaces[new]) for old, new in moves.items()
        }
        """For each source node, the table from its addresses to those of its destination."""
        self._new_addresses: dict[str, str] = {}
        """The new address for each one that changes. One that every node has, such as docker0's, stays."""
        for table in self._table_of_source.values():
            self._new_addresses |= {old: new for old, new in table.items() if old != new}
        self._destination_addresses = self._addresses_of(moves.values())
        """The addresses of the destinations."""
        self._retired = sorted(self._destination_addresses & set(job.former_addresses))
        """The former addresses that a destination has. They can no longer be redirected on all ports."""
        self._former = {
            address: self._new_address(to)
            for address, to in job.former_addresses.items()
            if address not in self._destination_addresses
        }
        """The table of former addresses after the migration."""
        self._former_changes = former_changes.between(job.former_addresses, self._former)
        self._former_leading_to: dict[str, list[str]] = {}
        """The former addresses that lead to each address of a source."""
        for address, to in job.former_addresses.items():
            if to in self._new_addresses:
                self._former_leading_to.setdefault(to, []).append(address)
        self._cached_inputs: _RoutingInputs | None = None
        self._listeners: dict[int, Sequence[str]] = {}
        """By tree: ADDRESS:PORT of the listeners given to :meth:`keep_ports`. Older agents report none."""

    def _addresses_of(self, nodes: Iterable[str]) -> set[str]:
        return {address for node in nodes for address in self._addresses[node]}

    @property
    def displaced(self) -> dict[str, int]:
        """Maps a destination's addresses to the tree that was started on that node, and now stays elsewhere.

        A restore has redirected all ports of those addresses to that tree. That must end, since the arriving
        tree has to be reachable there.
        """
        job = self._job
        # Reversed, so that the lowest-numbered tree of a node gets its addresses.
        staying = reversed([(tree, node) for tree, node in enumerate(job.nodes) if node not in self._moves])
        tree_at = {address: tree for tree, node in staying for address in self._addresses[node]}
        displaced = {}
        for address in self._retired:
            tree = tree_at.get(job.former_addresses[address])
            if tree is None:
                continue
            # Older releases did not record `first_nodes`. Without them, any earlier node may be the first.
            if not job.first_nodes or address in self._addresses.get(job.first_nodes[tree], ()):
                displaced[address] = tree
        return displaced

    @property
    def known_at_destinations(self) -> set[int]:
        """The trees that stay, and that the job knows by a destination's address, on all ports or on some."""
        job = self._job
        redirect_targets = {
            to for _, address, _, to in job.redirects if address in self._destination_addresses
        }
        staying = (tree for tree, node in enumerate(job.nodes) if node not in self._moves)
        redirected = {
            tree for tree in staying if redirect_targets.intersection(self._addresses[job.nodes[tree]])
        }
        return redirected | set(self.displaced.values())

    def keep_ports(self, tree: int, listeners: Sequence[str]) -> None:
        """Keep these TCP listeners of a tree in :attr:`known_at_destinations` reachable there."""
        self._listeners[tree] = listeners

    def kept_ports(self, sockets: Sockets) -> list[Redirect]:
        """Return the redirects for :meth:`keep_ports`, except for ports that the arriving tree has."""
        arriving_ports = {
            (self._new_addresses[address], port)
            for kind, address, port in self._ports(sockets)
            if kind == "tcp"
        }
        redirects = []
        for address, tree in self.displaced.items():
            target = self._job.former_addresses[address]
            ports = sorted(listening_ports(self._listeners.get(tree, ()), [target]))
            redirects += [
                Redirect("tcp", address, port, target)
                for port in ports
                if (address, port) not in arriving_ports
            ]
        return redirects

    def _new_address(self, address: str) -> str:
        return self._new_addresses.get(address, address)

    def address_tables(self, tree: int) -> AddressTables:
        """Return the address changes to make in a migrating tree's criu images."""
        return AddressTables(
            own=self._table_of_source.get(self._job.nodes[tree], {}),
            peers=self._new_addresses,
            endpoints={},
            former=self._former,
        )

    def peers(self, tree: int, sockets: Sockets) -> list[tuple[str, int, str]]:
        """Return the paths that a migrating tree's TCP connections to the job's other nodes will take: its
        own new address, a tree of the other node, and that tree's address after the migration.
        """
        nodes = self._job.nodes
        tree_at = {address: other for other, node in enumerate(nodes) for address in self._addresses[node]}
        paths = []
        for flow, _ in _flows(sockets[tree]):
            if flow.kind != "tcp" or flow.local not in self._new_addresses:
                continue
            leads_to_other_node = flow.remote in tree_at and flow.remote not in self._addresses[nodes[tree]]
            if leads_to_other_node:
                paths.append(
                    (self._new_addresses[flow.local], tree_at[flow.remote], self._new_address(flow.remote))
                )
        return list(dict.fromkeys(paths))

    def used_ports(self, sockets: Sockets) -> set[int]:
        """Return the local ports of the migrating trees."""
        return {flow.local_port for flow, _ in _all_flows(sockets)}

    def findings(self, sockets: Sockets, *, resets_idle: bool = False) -> list[Finding]:
        """Return findings about the sockets and addresses that the migration would break.

        :param resets_idle: an idle connection to a process outside the job is no refusal.
        """
        idle = _idle(sockets) if resets_idle else set()
        findings = [finding for tree in sockets for finding in self._findings(tree, sockets, idle)]
        former = self._job.former_addresses
        lost_addresses = [
            address for address in self._retired if self._new_address(former[address]) != address
        ]
        if lost_addresses:
            findings.append(self._lost_addresses_finding(lost_addresses, sockets))
        return list(dict.fromkeys(findings))

    def _lost_addresses_finding(self, addresses: Sequence[str], sockets: Sockets) -> Finding:
        """Return the finding for former addresses that will no longer lead to their trees."""
        what = (
            "other ranks ran on the destination before the job was restored: new connections to "
            "their old address will no longer reach them"
        )
        ports = sorted({redirect.port for redirect in self.kept_ports(sockets)})
        if ports:
            what += f", except those to TCP port {', '.join(map(str, ports))}"
        # Tree 0 has MASTER_ADDR. If its agent is too old to list its listeners, none of its ports is kept.
        master_is_cut_off = 0 in self.displaced.values() and 0 not in self._listeners
        return Finding(
            "former-node",
            Severity.REFUSAL if master_is_cut_off else Severity.WARNING,
            what,
            ", ".join(f"{address} leads to {self._job.former_addresses[address]}" for address in addresses),
            "if the job dials other ports of that address, for example of MASTER_ADDR, choose "
            "another node, or first migrate those ranks back to the destination",
        )

    def _findings(self, tree: int, sockets: Sockets, idle: Collection[Flow]) -> Iterator[Finding]:
        node = self._job.nodes[tree]
        outside = set(self._leading_outside(tree, sockets))
        for flow, _ in _flows(sockets[tree]):
            where = f"tree {tree}: {flow.kind} {flow.local}:{flow.local_port}"
            local = ip_address(flow.local)
            exists_at_destination = (
                flow.local in self._table_of_source[node] or local.is_loopback or local.is_unspecified
            )
            if not exists_at_destination:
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
        """Return whether a connection can migrate although no tree holds its other end.

        A socket that is still connecting starts over. A peer that has closed may have belonged to the job.
        """
        peer_has_closed = flow.kind == "tcp" and state not in _RECEIVING
        peer_was_here = ip_address(flow.local).is_loopback or flow.remote in self._new_addresses
        return state == _CONNECTING or (peer_has_closed and peer_was_here)

    def _leading_outside(self, tree: int, sockets: Sockets) -> Iterator[Flow]:
        """Yield a migrating tree's connections to processes outside the job."""
        nodes = self._job.nodes
        node = nodes[tree]
        staying_addresses = self._addresses_of(other for other in nodes if other not in self._moves)
        staying_addresses -= set(self._addresses[node])

        moving_ends: set[_Port] = set()
        for other_tree, described in sockets.items():
            for flow, _ in _flows(described):
                # Another node's loopback and wildcard addresses can't be the peers of this tree.
                if nodes[other_tree] == node or flow.local in self._new_addresses:
                    moving_ends.add((flow.kind, flow.local, flow.local_port))
        moving_ends |= set(self._ports(sockets))
        wildcard_ports = {
            (kind, port) for kind, address, port in moving_ends if ip_address(address).is_unspecified
        }

        for flow, state in _flows(sockets[tree]):
            if not flow.remote_port or flow.remote in staying_addresses:
                continue
            peer_moves_along = (flow.kind, flow.remote, flow.remote_port) in moving_ends or (
                ip_address(flow.local).is_loopback and (flow.kind, flow.remote_port) in wildcard_ports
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
        job_addresses = self._addresses_of(self._job.nodes)
        queued = [end for end in ends if end.queued and not end.empty]
        in_transit.refuse(end for end in queued if end.within_node or end.remote in job_addresses)
        if ends:  # the trees that stay check for themselves
            moving_addresses = {flow.local for flow, _ in _all_flows(sockets)}
            in_transit.refuse(
                in_transit.awaited(in_transit.sent_to(ends, moving_addresses), _receiving_ports(sockets))
            )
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
        is_migrating = self._job.nodes[tree] in self._moves
        here = self._addresses[inputs.after.nodes[tree]]
        own_connections = [
            flow._replace(local=self._new_address(flow.local), remote=self._new_address(flow.remote))
            for flow, _ in _flows(sockets.get(tree, ()))
            if flow.remote_port
        ]
        # A migrating tree's images get the real addresses, so only a tree that stays has to translate.
        to_translate: list[Flow] = []
        retired = []
        former = self._job.former_addresses
        if not is_migrating:
            for address in here:
                to_translate += inputs.peers.get(address, ())
            retired = [address for address in self._retired if former[address] not in self._new_addresses]

        routes: RouteChanges = {
            "moves": self._new_addresses,
            "here": here,
            "connections": [list(flow) for flow in to_translate],
            "own": [list(flow) for flow in own_connections],
            "outside": [[flow.local_port, flow.remote_port] for flow in inputs.outside.get(tree, ())],
            "aliases": inputs.after.aliases,
            "redirects": inputs.after.redirects,
            "retired": retired,
            "former": self._former if self._job.restored_from or former else None,
        }
        if has_former:
            return {**routes, "former": None, "former_changes": self._former_changes}
        return routes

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
            for flow, _ in _all_flows(sockets):
                is_tcp_connection = flow.kind == "tcp" and flow.remote_port
                if is_tcp_connection and flow.local in self._new_addresses:
                    mirrored = Flow(flow.kind, flow.remote, flow.remote_port, flow.local, flow.local_port)
                    peers.setdefault(flow.remote, []).append(mirrored)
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
                        if _is_reached_at(flow.local, address):
                            yield flow.kind, address, flow.local_port

    def _addresses_returned_to(self) -> set[str]:
        """Return the addresses of the nodes to which a tree moves that was started there."""
        pairs = zip(self._job.first_nodes, self._job.nodes, strict=False)
        nodes_returned_to = (first for first, present in pairs if self._moves.get(present) == first)
        return self._addresses_of(nodes_returned_to)

    def _redirects(self, ports: Sequence[_Port]) -> Iterator[Redirect]:
        """Yield the job's redirects of single ports after the migration, oldest first.

        They are the old redirects that stay as they are, then the old ones that follow a migrating listener,
        and last the new ones. The order matters: of two redirects of one address and port, the first wins.

        :param ports: the ports of the migrating trees, at their addresses before the migration.
        """
        all_redirects = map(Redirect._make, self._job.redirects)
        old_redirects = [redirect for redirect in all_redirects if redirect.port != _ALL_OTHER_PORTS]
        yield from (redirect for redirect in old_redirects if self._stays_unchanged(redirect))

        new_redirects = []
        first_node_addresses = self._addresses_returned_to()
        for kind, address, port in ports:
            former_addresses = self._former_leading_to.get(address, [])
            if kind == "udp":
                new_redirects += [Redirect(kind, former, port, address) for former in former_addresses]
                continue
            # The addresses that this listener has left in earlier migrations, oldest first.
            earlier_addresses = [
                redirect.address
                for redirect in old_redirects
                if (redirect.kind, redirect.to, redirect.port) == (kind, address, port)
            ]
            target = self._new_addresses[address]
            # A listener that is back where the job has always known it needs no redirect.
            may_be_first_node = not self._job.first_nodes or target in first_node_addresses
            is_back_at_oldest_address = earlier_addresses[:1] == [target]
            if is_back_at_oldest_address and may_be_first_node:
                continue
            yield from (Redirect(kind, earlier, port, target) for earlier in earlier_addresses)
            new_redirects += [
                Redirect(kind, former, port, target) for former in former_addresses if former in self._retired
            ]
            new_redirects.append(Redirect(kind, address, port, target))
        yield from new_redirects

    def _stays_unchanged(self, redirect: Redirect) -> bool:
        # A UDP redirect leads to the port's alias, which never changes.
        if redirect.kind == "udp":
            return True
        # Its tree migrates. If that still listens, the port gets a redirect to the new address.
        if redirect.to in self._new_addresses:
            return False
        return not self._is_in_the_way(redirect)

    def _is_in_the_way(self, redirect: Redirect) -> bool:
        """Return whether a TCP redirect is for a closed listener, at a port that the kernel may give to a
        listener of the arriving tree. That new listener would never be reached.
        """
        if redirect.address not in self._destination_addresses or redirect.port < FIRST_EPHEMERAL_PORT:
            return False
        trees = [tree for tree, node in enumerate(self._job.nodes) if redirect.to in self._addresses[node]]
        if not trees or not all(tree in self._listeners for tree in trees):  # an older agent has not said
            return False
        return not any(
            redirect.port in listening_ports(self._listeners[tree], [redirect.to]) for tree in trees
        )

    def _other_ports(self) -> Iterator[Redirect]:
        """Yield a redirect of `_ALL_OTHER_PORTS` for each address that a migration has vacated."""
        job = self._job
        nodes_after = [self._moves.get(node, node) for node in job.nodes]
        targets = {
            address: self._new_address(to)
            for _, address, port, to in job.redirects
            if port == _ALL_OTHER_PORTS
        }
        targets |= self._new_addresses
        # A first node's addresses belong to its tree, whichever tree leaves that node now.
        for first, node_after in reversed(list(zip(job.first_nodes, nodes_after, strict=False))):
            if first in self._moves:
                targets |= pair_interfaces(self._interfaces[first], self._interfaces[node_after])
        in_use = self._addresses_of(nodes_after)
        return (
            Redirect("tcp", address, _ALL_OTHER_PORTS, to)
            for address, to in targets.items()
            if address not in in_use
        )

    def _aliases(self, ports: Sequence[_Port]) -> Iterator[Redirect]:
        """Yield the job's UDP aliases after the migration. A port keeps the address of its first alias."""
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
    by_port: dict[_Port, Redirect] = {}
    for redirect in redirects:
        by_port.setdefault((redirect.kind, redirect.address, redirect.port), redirect)
    return [list(redirect) for redirect in by_port.values() if redirect.address != redirect.to]


def _is_reached_at(bound_address: str, address: str) -> bool:
    """Return whether a socket that is bound to `bound_address` gets what is sent to `address`."""
    if bound_address in (address, "::"):  # by default, IPv6's wildcard covers IPv4 too
        return True
    return bound_address == _ANY_IPV4 and ":" not in address


def _flows(sockets: Sequence[Mapping[str, Any]]) -> Iterator[tuple[Flow, str]]:
    """Yield the open TCP and UDP sockets that have a port, with their state."""
    for described in sockets:
        if described["kind"] not in ("tcp", "udp") or described["state"] == "closed":
            continue
        flow = flow_of(described)
        if flow.local_port:
            yield flow, described["state"]


def _all_flows(sockets: Sockets) -> Iterator[tuple[Flow, str]]:
    """Yield :func:`_flows` of all migrating trees."""
    for described in sockets.values():
        yield from _flows(described)


def _receiving_ports(sockets: Sockets) -> set[tuple[int, int]]:
    """Return the local and the remote port of each connection that may still get data."""
    return {(flow.local_port, flow.remote_port) for flow, state in _all_flows(sockets) if state in _RECEIVING}


def _idle(sockets: Sockets) -> set[Flow]:
    """Return the connections that are known to be idle. Agents of the first three releases don't say."""
    return {flow_of(socket) for socket in chain.from_iterable(sockets.values()) if socket.get("idle")}


def _outside_finding(kind: str, evidence: str, *, may_reset: bool) -> Finding:
    if kind == "udp":
        what = "a UDP socket is connected to a process outside the job, which will see a new source address"
        return Finding("udp-outside", Severity.WARNING, what, evidence)
    if may_reset:
        what = "an idle connection to a process outside the job is reset, as a restart would reset it"
        return as_variant("idle", Finding(TCP_OUTSIDE, Severity.WARNING, what, evidence))
    return Finding(
        TCP_OUTSIDE,
        Severity.REFUSAL,
        "a connection to a process outside the job can't be migrated: it would be reset",
        evidence,
        "close the connection first. If the program reconnects, "
        "--or-restart accepts an idle connection, and --force accepts any connection",
    )
