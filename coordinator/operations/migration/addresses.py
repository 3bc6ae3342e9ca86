"""The IP addresses and ports that a migration changes. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from ipaddress import ip_address
from itertools import chain

from cw_snapshot.coordinator.operations.placement import Interfaces, pair_interfaces
from cw_snapshot.coordinator.records.jobs.cluster import ClusterJob
from cw_snapshot.snapshot.network.translation.real_addresses import flow_of
from cw_snapshot.snapshot.network.translation.route_records import Flow
from cw_snapshot.snapshot.tree_metadata import LiveSocketJson

Sockets = Mapping[int, Sequence[LiveSocketJson]]
"""By tree number: a JSON description of each socket of a migrating tree, as
snapshot/images/metadata/describe.py makes it.
"""

_ANY_IPV4 = str(ip_address(0))
ReachablePort = tuple[str, str, int]
"""A port at which a migrating tree can be reached: protocol (`tcp` or `udp`), IP address and port number."""


class AddressChange:
    """A job's addresses before and after one migration.

    A *former address* is one that the job had before a restore. It leads to a present address, on all ports.

    :param moves: the destination of each source node.
    :param interfaces: by node, the network interfaces and addresses of the job's nodes and the destinations.
    """

    def __init__(
        self, job: ClusterJob, moves: Mapping[str, str], interfaces: Mapping[str, Interfaces]
    ) -> None:
        self.job = job
        self.moves = moves
        self.interfaces = interfaces
        self.addresses = {node: list(chain.from_iterable(nics.values())) for node, nics in interfaces.items()}
        self.table_of_source = {
            old: pair_interfaces(interfaces[old], interfaces[new]) for old, new in moves.items()
        }
        """For each source node, the table from its addresses to those of its destination."""
        self.new_addresses: dict[str, str] = {}
        """The new address for each one that changes. One that every node has, such as docker0's, stays."""
        for table in self.table_of_source.values():
            self.new_addresses |= {old: new for old, new in table.items() if old != new}
        self.destination_addresses = self.addresses_of(moves.values())
        self.retired = sorted(self.destination_addresses & set(job.former_addresses))
        """The former addresses that a destination has. They can no longer be redirected on all ports."""
        self.former = {
            address: self.new_address(to)
            for address, to in job.former_addresses.items()
            if address not in self.destination_addresses
        }
        """The table of former addresses after the migration."""
        self.former_leading_to: dict[str, list[str]] = {}
        """The former addresses that lead to each address of a source."""
        for address, to in job.former_addresses.items():
            if to in self.new_addresses:
                self.former_leading_to.setdefault(to, []).append(address)

    def addresses_of(self, nodes: Iterable[str]) -> set[str]:
        return {address for node in nodes for address in self.addresses[node]}

    def new_address(self, address: str) -> str:
        return self.new_addresses.get(address, address)

    def ports(self, sockets: Sockets) -> Iterator[ReachablePort]:
        """Yield the ports at which the migrating trees can be reached before the migration."""
        for tree, described in sockets.items():
            moving_addresses = [
                address
                for address in self.table_of_source[self.job.nodes[tree]]
                if address in self.new_addresses
            ]
            for flow, state in flows_of(described):
                if flow.kind == "udp" or state == "listening":
                    for address in moving_addresses:
                        if _is_reached_at(flow.local, address):
                            yield flow.kind, address, flow.local_port


def _is_reached_at(bound_address: str, address: str) -> bool:
    """Return whether a socket that is bound to `bound_address` gets what is sent to `address`."""
    if bound_address in (address, "::"):  # by default, IPv6's wildcard covers IPv4 too
        return True
    return bound_address == _ANY_IPV4 and ":" not in address


def flows_of(sockets: Sequence[LiveSocketJson]) -> Iterator[tuple[Flow, str]]:
    """Yield the open TCP and UDP sockets that have a port, with their state."""
    for described in sockets:
        if described["kind"] not in ("tcp", "udp") or described["state"] == "closed":
            continue
        flow = flow_of(described)
        if flow.local_port:
            yield flow, described["state"]


def all_flows(sockets: Sockets) -> Iterator[tuple[Flow, str]]:
    """Yield :func:`flows_of` of all migrating trees."""
    for described in sockets.values():
        yield from flows_of(described)
