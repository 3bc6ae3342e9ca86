"""Compute how a job's connections follow its migrating trees to their new IP addresses: which addresses
change in those trees' criu images, and which address translations and port redirections each tree needs. This
module does no I/O.

`redirects.py` has the ports that are redirected, and `lost_connections.py` what can't follow.

The peer addresses in the input have earlier translations undone already
(snapshot/network/translation/real_addresses.py), so each identifies one node.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from cw_snapshot.coordinator.operations.migration.addresses import AddressChange, Sockets, all_flows, flows_of
from cw_snapshot.coordinator.operations.migration.lost_connections import (
    idle_flows,
    leading_outside,
    receiving_ports,
    socket_findings,
)
from cw_snapshot.coordinator.operations.migration.redirects import PortRedirects
from cw_snapshot.coordinator.operations.placement import Interfaces
from cw_snapshot.coordinator.protocol.node_requests import AddressTables
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.snapshot.findings import Finding
from cw_snapshot.snapshot.network.tcp import in_transit
from cw_snapshot.snapshot.network.tcp.in_transit import InTransitEnd
from cw_snapshot.snapshot.network.translation import first_addresses, former_changes
from cw_snapshot.snapshot.network.translation.route_records import Flow, RouteChanges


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

    Call `redirects.keep_ports` first. :meth:`findings` then checks the sockets that preflight has seen. In
    the pause, :meth:`refuse_lost`, :meth:`routes` and :meth:`job_after` use those that criu has dumped.
    """

    def __init__(
        self, job: ClusterJob, moves: Mapping[str, str], interfaces: Mapping[str, Interfaces]
    ) -> None:
        self._job = job
        self._change = AddressChange(job, moves, interfaces)
        self.redirects = PortRedirects(self._change)
        self._former_changes = former_changes.between(job.former_addresses, self._change.former)
        self._first_changes = first_addresses.after_moves(job.first_addresses, [self._change.new_addresses])
        # The addresses that the trees leave stay in the table, since their peers' open sockets show them.
        self._first_addresses = first_addresses.differing(job.first_addresses | self._first_changes)
        self._cached_inputs: _RoutingInputs | None = None

    def address_tables(self, tree: int) -> AddressTables:
        """Return the address changes to make in a migrating tree's criu images."""
        return AddressTables(
            own=self._change.table_of_source.get(self._job.nodes[tree], {}),
            peers=self._change.new_addresses,
            endpoints={},
            former=self._change.former,
        )

    def peers(self, tree: int, sockets: Sockets) -> list[tuple[str, int, str]]:
        """Return the paths that a migrating tree's TCP connections to the job's other nodes will take: its
        own new address, a tree of the other node, and that tree's address after the migration.
        """
        nodes = self._job.nodes
        tree_at = {
            address: other for other, node in enumerate(nodes) for address in self._change.addresses[node]
        }
        paths = []
        for flow, _ in flows_of(sockets[tree]):
            if flow.kind != "tcp" or flow.local not in self._change.new_addresses:
                continue
            leads_to_other_node = (
                flow.remote in tree_at and flow.remote not in self._change.addresses[nodes[tree]]
            )
            if leads_to_other_node:
                paths.append(
                    (
                        self._change.new_addresses[flow.local],
                        tree_at[flow.remote],
                        self._change.new_address(flow.remote),
                    )
                )
        return list(dict.fromkeys(paths))

    def used_ports(self, sockets: Sockets) -> set[int]:
        """Return the local ports of the migrating trees."""
        return {flow.local_port for flow, _ in all_flows(sockets)}

    def findings(self, sockets: Sockets, *, resets_idle: bool = False) -> list[Finding]:
        """Return findings about the sockets and addresses that the migration would break.

        :param resets_idle: an idle connection to a process outside the job is no refusal.
        """
        idle = idle_flows(sockets) if resets_idle else set()
        findings = [
            finding for tree in sockets for finding in socket_findings(self._change, tree, sockets, idle)
        ]
        findings += self.redirects.findings(sockets)
        return list(dict.fromkeys(findings))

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
        job_addresses = self._change.addresses_of(self._job.nodes)
        queued = [end for end in ends if end.queued and not end.empty]
        in_transit.refuse(end for end in queued if end.within_node or end.remote in job_addresses)
        if ends:  # the trees that stay check for themselves
            moving_addresses = {flow.local for flow, _ in all_flows(sockets)}
            in_transit.refuse(
                in_transit.awaited(in_transit.sent_to(ends, moving_addresses), receiving_ports(sockets))
            )
        outside = [flow for flows in self._inputs(sockets).outside.values() for flow in flows]
        if outside and resets_idle:
            idle = idle_flows(sockets)
            outside = [flow for flow in outside if flow not in idle]
        lines = [f"{flow.local}:{flow.local_port} -> {flow.remote}:{flow.remote_port}" for flow in outside]
        return lines + in_transit.evidence_lines(queued)

    def routes(self, tree: int, sockets: Sockets, *, has_former: bool = False) -> RouteChanges:
        """Return how one tree of the job, migrating or not, must change its network address translation, so
        that its connections keep working once the migrating trees have their new IP addresses.

        :param has_former: its node has the job's former addresses, and needs only their changes.
        """
        inputs = self._inputs(sockets)
        is_migrating = self._job.nodes[tree] in self._change.moves
        here = self._change.addresses[inputs.after.nodes[tree]]
        own_connections = [
            flow._replace(
                local=self._change.new_address(flow.local), remote=self._change.new_address(flow.remote)
            )
            for flow, _ in flows_of(sockets.get(tree, ()))
            if flow.remote_port
        ]
        # A migrating tree's images get the real addresses, so only a tree that stays has to translate.
        to_translate: list[Flow] = []
        retired = []
        former = self._job.former_addresses
        if not is_migrating:
            for address in here:
                to_translate += inputs.peers.get(address, ())
            retired = [
                address
                for address in self._change.retired
                if former[address] not in self._change.new_addresses
            ]

        routes: RouteChanges = {
            "moves": self._change.new_addresses,
            "here": here,
            "connections": [list(flow) for flow in to_translate],
            "own": [list(flow) for flow in own_connections],
            "outside": [[flow.local_port, flow.remote_port] for flow in inputs.outside.get(tree, ())],
            "aliases": inputs.after.aliases,
            "redirects": inputs.after.redirects,
            "retired": retired,
            "former": self._change.former if self._job.restored_from or former else None,
            "first": self._first_addresses if is_migrating else self._first_changes,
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
            for flow, _ in all_flows(sockets):
                is_tcp_connection = flow.kind == "tcp" and flow.remote_port
                if is_tcp_connection and flow.local in self._change.new_addresses:
                    mirrored = Flow(flow.kind, flow.remote, flow.remote_port, flow.local, flow.local_port)
                    peers.setdefault(flow.remote, []).append(mirrored)
            redirects, aliases = self.redirects.after_migration(sockets)
            after = replace(
                self._job,
                nodes=[self._change.moves.get(node, node) for node in self._job.nodes],
                former_addresses=self._change.former,
                first_addresses=self._first_addresses,
                redirects=redirects,
                aliases=aliases,
            )
            outside = {
                tree: [flow for flow in leading_outside(self._change, tree, sockets) if flow.kind == "tcp"]
                for tree in sockets
            }
            self._cached_inputs = _RoutingInputs(dict(sockets), after, peers, outside)
        return self._cached_inputs
