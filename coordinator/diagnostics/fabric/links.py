"""Turning the flows' routes into directed links.

A flow is a series of probes from one NIC to another. Its route is the addresses that have answered its trace,
by TTL. A flow is dead if nothing of it arrives. A leaf is the switch that a NIC is plugged into.

The input, `FlowReadings`, has arrays with a row for each flow:

    source, target   its NICs, as positions in `nics`
    routes           for each TTL the address that has answered, as a position in `addresses`, or -1
    hops             how many routers its probes pass; -1 for a dead flow
    moved, varying   whether its route has changed while it was read, or is not fixed at all
    assumed          whether its first hop is only taken over from other flows of its NIC

Most switches answer a trace from the port on which it came in, so an address identifies a link. Others always
answer from one address. A link is then a pair of addresses, and parallel links merge. Where routes can't be
traced, only the links of NICs, and those of their zones or subnets, are left.

Where dead flows' traces end early, one link stands for all that lies behind the last switch that answers.

DNS often names ports, so its names are only shown, and never join addresses into a switch.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import IntEnum
from ipaddress import ip_interface

import numpy as np

from cw_snapshot.coordinator.diagnostics.fabric.readings import Flags, FlowReadings, Integers
from cw_snapshot.coordinator.protocol.messages.probes import MAX_HOPS

UNSEEN = "?"
"""The name of a link's end that no trace has shown."""
_VARYING_SHARE = 0.25
"""If a larger share of a network's flows has varying routes, the network has no fixed routes."""


class LinkKind(IntEnum):
    NIC = 0
    SWITCHES = 1
    """Between two switches."""
    TRACES_END = 2
    """Behind the last switch that answers, on flows of which nothing arrives."""
    GROUP = 3
    """Into or out of a zone or subnet, where there are no routes."""


@dataclass(frozen=True)
class LinkTable:
    """The fabric's links, and which flows cross them. Links are numbered, beginning with those of the NICs.

    Of N NICs, NIC n sends over link n, and receives over link N + n.
    """

    names: list[str]
    """The names of the links' ends: the NICs in their order, `UNSEEN`, then switches and groups."""
    tiers: Integers
    """For each name: 0 for a NIC, 1 for a leaf, and so on; -1 if unknown."""
    ends: Integers
    """For each link, its source and target as positions in `names`."""
    kinds: Integers
    ports: Integers
    """The address at which a link enters its switch, as a position in the readings' addresses, or -1."""
    paths: Integers
    """For each flow its links, padded with -1. A flow to or from a NIC without a carrier has none."""
    pathless: Flags
    """For each flow, whether it has no links because its route is in doubt."""
    unused: list[str]
    """The addresses of the cluster file's switches that no flow enters by."""
    untraced: Mapping[str, str]
    """For each network without routes, why."""
    partly_traced: Flags
    """For each NIC, whether its network's routers answer traces, but for under half of the flows so far."""


def find_links(flows: FlowReadings, switches: Mapping[str, str], zones: Mapping[str, str]) -> LinkTable:
    """Return the links that the flows cross.

    :param switches: the names of switches, by address.
    :param zones: the zones of nodes.
    """
    # For each flow, how many hops have answered before the first gap.
    known_hops = np.cumprod(flows.routes >= 0, axis=1).sum(axis=1)
    fully_traced = (flows.hops >= 0) & (known_hops >= flows.hops)
    untraced, in_untraced_network, partly_traced = _untraced(flows, fully_traced)
    has_stable_route = ~flows.moved & ~flows.varying
    has_known_route = fully_traced | _traced_to_their_end(flows, known_hops)
    # A flow in an untraced network still counts for the links of its NICs and groups.
    usable = in_untraced_network | (has_stable_route & has_known_route)
    carrier = np.array([nic.carrier for nic in flows.nics], np.bool_)
    connected = carrier[flows.source] & carrier[flows.target]
    pathless = connected & ~usable
    usable = connected & usable

    # Blank the routes beyond their usable length.
    length = np.where(fully_traced, flows.hops, known_hops) * (usable & ~in_untraced_network)
    routes = np.where(np.arange(MAX_HOPS) < length[:, None], flows.routes, -1)

    builder = _Builder(flows, switches, routes, length)
    builder.add_switch_links(np.array([address in switches for address in flows.addresses], np.bool_))
    builder.add_ends_of_traces()
    builder.add_groups(in_untraced_network, zones)

    paths = np.where(usable[:, None], np.column_stack(builder.path_columns), -1)
    ends, kinds, ports = (np.concatenate(parts) for parts in zip(*builder.links, strict=True))
    crossed = {flows.addresses[port] for port in np.unique(routes[routes >= 0]).tolist()}
    unused = [address for address in switches if address not in crossed]
    paths = paths[:, (paths >= 0).any(axis=0)]  # drop the columns that are only padding
    return LinkTable(
        builder.names,
        builder.tiers(),
        ends,
        kinds,
        ports,
        np.ascontiguousarray(paths),
        pathless,
        unused,
        untraced,
        partly_traced,
    )


def _first_hops(flows: FlowReadings, routes: Integers) -> Integers:
    """Return for each NIC an address at which its flows enter a leaf, or -1."""
    first_hop = np.full(len(flows.nics), -1)
    np.maximum.at(first_hop, flows.source, routes[:, 0])
    return first_hop


def _traced_to_their_end(flows: FlowReadings, known_hops: Integers) -> Flags:
    """Return the dead flows whose traces end at the fault, and not at a router that has yet to answer.

    :param known_hops: for each flow, how many hops are known before the first gap.
    """
    # By NIC and hop: whether the trace of a flow that does arrive ends there. Then that router has not
    # answered, and a dead flow's trace may end there for the same reason.
    unanswered = np.zeros((len(flows.nics), MAX_HOPS + 1), np.bool_)
    trace_is_short = (known_hops < flows.hops) & ~flows.moved & ~flows.varying
    unanswered[flows.source[trace_is_short], known_hops[trace_is_short]] = True

    # Dead flows from one NIC to one leaf port most likely end at the same fault, so the longest trace counts.
    dead = np.flatnonzero(flows.hops < 0)
    target_port = _first_hops(flows, flows.routes)[flows.target[dead]] + 1  # 0 if unknown
    keys = flows.source[dead] * (len(flows.addresses) + 1) + target_port  # one number for each pair
    _, group = np.unique(keys, return_inverse=True)
    longest = np.zeros(len(dead), np.int64)
    np.maximum.at(longest, group, known_hops[dead])

    ends_at_fault = np.zeros(len(known_hops), np.bool_)
    is_longest = known_hops[dead] == longest[group]
    may_await_answer = unanswered[flows.source[dead], known_hops[dead]]
    ends_at_fault[dead] = is_longest & ~may_await_answer
    return ends_at_fault


def _untraced(flows: FlowReadings, fully_traced: Flags) -> tuple[dict[str, str], Flags, Flags]:
    """Return why networks have no routes, which flows are in those, and which NICs are partly traced."""
    names, network_of_nic = np.unique([nic.network for nic in flows.nics], return_inverse=True)
    network_of_flow = network_of_nic[flows.source]
    reasons = {}
    in_untraced_network = np.zeros(len(fully_traced), np.bool_)
    partly_traced = np.zeros(len(flows.nics), np.bool_)
    for number, name in enumerate(names.tolist()):
        in_network = network_of_flow == number
        routed = in_network & (flows.hops > 0)
        if not (in_network & (flows.hops >= 0)).any():
            continue  # nothing has arrived in this network
        if not routed.any():
            reasons[name] = (
                "no router lies between the NICs: the network is one Ethernet segment, InfiniBand or a tunnel"
            )
        elif flows.varying[routed].mean() > _VARYING_SHARE:
            reasons[name] = (
                "the probes have no fixed routes: the network sprays packets, or routes adaptively"
            )
        elif (fully_traced | flows.moved)[routed].mean() < 0.5:
            if (fully_traced & routed & (flows.hops > 1)).any():
                partly_traced |= network_of_nic == number
            else:
                reasons[name] = "the network's routers do not answer traces, or not yet"
        if name in reasons:
            in_untraced_network |= in_network
    return reasons, in_untraced_network, partly_traced


class _Builder:
    """Collects the links of a `LinkTable`, kind by kind, beginning with those of the NICs.

    An address is a position in `flows.addresses`. A switch, like any end of a link, is a position in `names`.

    :param routes: the flows' routes, with -1 wherever they can't be trusted.
    :param length: for each flow, how many hops of its route are left in `routes`.
    """

    def __init__(
        self, flows: FlowReadings, switches: Mapping[str, str], routes: Integers, length: Integers
    ) -> None:
        self._flows = flows
        self._routes = routes
        self._route_lengths = length
        self.names = [*map(str, flows.nics), UNSEEN]
        count = len(flows.nics)
        self._unseen = count
        # The switch of each address. The extra last element maps the address -1 to `UNSEEN`.
        self._switch_of = np.append(
            self._add_names([switches.get(address, address) for address in flows.addresses]), self._unseen
        )
        first_hop = _first_hops(flows, routes)
        self._leaf = self._switch_of[first_hop]
        """For each NIC its leaf; for a bonded NIC, which is plugged into two, one of them."""
        nics = np.arange(count)
        self.links: list[tuple[Integers, Integers, Integers]] = []
        """Batches of links, each as (ends, kinds, ports)."""
        self.path_columns: list[Integers] = [flows.source, count + flows.target]
        """The columns of `LinkTable.paths`: each has one link, or -1, for every flow."""

        # A bonded NIC has one link for both of its leaves, so neither leaf may be named as that link's end.
        entered = self._switch_of[flows.routes[:, 0]]
        enters_other_leaf = (entered != self._unseen) & (entered != self._leaf[flows.source])
        bonded = np.isin(nics, flows.source[enters_other_leaf])
        self._only_leaf = np.where(bonded, self._unseen, self._leaf)
        self._add_links(LinkKind.NIC, nics, self._only_leaf, np.where(bonded, -1, first_hop))
        self._add_links(LinkKind.NIC, self._only_leaf, nics)

    def add_switch_links(self, is_named: Flags) -> None:
        """Add the links between consecutive hops of the routes.

        :param is_named: for each address, whether the cluster file names its switch.
        """
        from_address = self._routes[:, :-1]
        to_address = self._routes[:, 1:]
        crossed = to_address >= 0
        from_address = from_address[crossed]
        to_address = to_address[crossed]

        # The address that a hop enters identifies its link. If that address answers for several ports, the
        # switch that the hop comes from is needed too. `sample` has one hop for each link.
        multiport = self._multiport_addresses(from_address, to_address, is_named)
        keys = to_address * len(self.names) + np.where(
            multiport[to_address], self._switch_of[from_address], 0
        )
        _, sample, link = np.unique(keys, return_index=True, return_inverse=True)
        # A link's source is read from its sample. Prefer a sample whose flow has no assumed first hop.
        flow_of_hop, _ = np.nonzero(crossed)
        answered = np.flatnonzero(~self._flows.assumed[flow_of_hop])
        links, firsts = np.unique(link[answered], return_index=True)
        sample[links] = answered[firsts]

        columns = np.full(crossed.shape, -1)
        port = to_address[sample]
        first_link = self._add_links(
            LinkKind.SWITCHES, self._switch_of[from_address[sample]], self._switch_of[port], port
        )
        columns[crossed] = first_link + link
        self.path_columns += list(columns.T)

    def _multiport_addresses(self, from_address: Integers, to_address: Integers, is_named: Flags) -> Flags:
        """Return which addresses answer for several ports: those reached from a NIC and from a switch, or
        from two switches that are known to differ.
        """
        multiport = np.zeros(len(is_named), np.bool_)
        multiport[to_address[np.isin(to_address, self._routes[:, 0])]] = True
        # A multiport address identifies its switch, which may show more addresses to be multiport. So repeat.
        while True:
            from_known_switch = (is_named | multiport)[from_address]
            any_predecessor = np.zeros(len(is_named), np.int64)
            any_predecessor[to_address[from_known_switch]] = self._switch_of[from_address[from_known_switch]]
            with_two_predecessors = to_address[
                from_known_switch & (self._switch_of[from_address] != any_predecessor[to_address])
            ]
            if multiport[with_two_predecessors].all():
                return multiport
            multiport[with_two_predecessors] = True

    def add_ends_of_traces(self) -> None:
        """Add a link behind each switch at which the traces of dead flows end."""
        flows = self._flows
        length = self._route_lengths
        last_switch = self._switch_of[self._routes[np.arange(len(length)), length - 1]]
        leaf = self._leaf[flows.target]
        # A NIC that does not even reach its own leaf explains these flows by itself.
        cut_off = (flows.hops < 0) & (length > 0) & (last_switch != leaf) & (leaf != self._unseen)
        sources, link = np.unique(last_switch[cut_off], return_inverse=True)

        # The next switch is known if it must be the same leaf for all these flows.
        before_leaf = length + 1 == flows.hops.max(initial=0)
        next_switch = np.where(before_leaf, self._only_leaf[flows.target], self._unseen)[cut_off]
        targets = np.zeros(len(sources), np.int64)
        targets[link] = next_switch
        disagrees = next_switch != targets[link]  # with the flow whose switch was assigned last
        targets[link[disagrees]] = self._unseen

        column = np.full(len(cut_off), -1)
        first_link = self._add_links(LinkKind.TRACES_END, sources, targets)
        column[cut_off] = first_link + link
        self.path_columns.append(column)

    def add_groups(self, in_untraced_network: Flags, zones: Mapping[str, str]) -> None:
        """Add a link out of and a link into each zone or subnet, for the flows that have no routes."""
        if not in_untraced_network.any():
            return
        flows = self._flows
        start = len(self.names)
        group = self._add_names(
            [
                f"zone {zones[nic.node]} in {nic.network}"
                if nic.node in zones
                else f"subnet {ip_interface(nic.address).network}"
                for nic in flows.nics
            ]
        )
        groups = np.arange(start, len(self.names))
        unseen = np.full(len(groups), self._unseen)
        # The links of a group with only one NIC could not be told from that NIC's own.
        shares_group = np.bincount(group)[group] > 1
        crossing = in_untraced_network & (group[flows.source] != group[flows.target])
        for nics, ends in ((flows.source, (groups, unseen)), (flows.target, (unseen, groups))):
            first_link = self._add_links(LinkKind.GROUP, *ends)
            self.path_columns.append(
                np.where(crossing & shares_group[nics], first_link + group[nics] - start, -1)
            )

    def tiers(self) -> Integers:
        """Return `LinkTable.tiers`. A switch's tier is its distance from the nearer end of a route."""
        ttl = np.arange(1, MAX_HOPS + 1)
        passed = self._routes >= 0
        # A dead flow's far end is unknown, so only the distance from its source counts.
        height = np.where(
            self._flows.hops[:, None] > 0, np.minimum(ttl, self._route_lengths[:, None] + 1 - ttl), ttl
        )
        tiers = np.full(len(self.names), -1)
        tiers[: self._unseen] = 0
        tiers[self._switch_of[self._routes[passed]]] = height[passed]
        return tiers

    def _add_names(self, names: list[str]) -> Integers:
        """Append the distinct names, and return the position of each."""
        positions: dict[str, int] = {}
        for name in names:
            positions.setdefault(name, len(self.names) + len(positions))
        self.names.extend(positions)
        return np.array([positions[name] for name in names], np.int64)

    def _add_links(
        self, kind: LinkKind, sources: Integers, targets: Integers, ports: Integers | None = None
    ) -> int:
        """Append links, and return the number of the first."""
        first = sum(len(kinds) for _, kinds, _ in self.links)
        count = len(sources)
        ports = np.full(count, -1) if ports is None else ports
        self.links.append((np.column_stack([sources, targets]), np.full(count, kind.value), ports))
        return first
