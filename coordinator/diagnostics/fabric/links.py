"""Turning the flows' routes into directed links.

Most switches answer a trace from the port on which it came in, so an address is a link. Others answer from
one address, and a link is then a pair of them. Where routes can't be traced, only the links of NICs and of
their groups are left.

A dead flow's trace counts only if the NIC's arriving flows get past the hop where that trace ends, and no
dead flow to the same first-hop address gets further.

Where switches answer from one address, parallel links merge. Where nothing arrives and traces end early, one
link stands for all that lies behind the last switch that answers. DNS often names ports, so its names are
only shown, and never join addresses into a switch.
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
    """Of N NICs, NIC n sends over link n, and receives over link N + n."""

    names: list[str]
    """Of the NICs in their order, then of switches and groups."""
    tiers: Integers
    """For each name: 0 for a NIC, 1 for a leaf, and so on; -1 if unknown."""
    ends: Integers
    """For each link, its source and target as positions in `names`."""
    kinds: Integers
    ports: Integers
    """The address at which a link enters its switch, as a position in the readings' addresses, or -1."""
    paths: Integers
    """For each flow its links, padded with -1. One to or from a NIC without a carrier has none."""
    pathless: Flags
    """The other flows that have none: their route is in doubt."""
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
    prefix = np.cumprod(flows.routes >= 0, axis=1).sum(axis=1)
    whole = (flows.hops >= 0) & (prefix >= flows.hops)
    untraced, hidden, partly_traced = _untraced(flows, whole)
    usable = hidden | (~flows.moved & ~flows.varying & (whole | _traced_to_their_end(flows, prefix)))
    carrier = np.array([nic.carrier for nic in flows.nics], np.bool_)
    connected = carrier[flows.source] & carrier[flows.target]
    pathless = connected & ~usable
    usable = connected & usable
    length = np.where(whole, flows.hops, prefix) * (usable & ~hidden)
    routes = np.where(np.arange(MAX_HOPS) < length[:, None], flows.routes, -1)
    built = _Builder(flows, switches, routes, length)
    built.add_switch_links(np.array([address in switches for address in flows.addresses], np.bool_))
    built.add_ends_of_traces()
    built.add_groups(hidden, zones)
    paths = np.where(usable[:, None], np.column_stack(built.columns), -1)
    ends, kinds, ports = (np.concatenate(parts) for parts in zip(*built.links, strict=True))
    crossed = {flows.addresses[port] for port in np.unique(routes[routes >= 0]).tolist()}
    unused = [one for one in switches if one not in crossed]
    paths = paths[:, (paths >= 0).any(axis=0)]
    return LinkTable(
        built.names,
        built.tiers(),
        ends,
        kinds,
        ports,
        np.ascontiguousarray(paths),
        pathless,
        unused,
        untraced,
        partly_traced,
    )


def _traced_to_their_end(flows: FlowReadings, prefix: Integers) -> Flags:
    """Return the dead flows whose traces end at the fault, and not at a router that has yet to answer.

    :param prefix: for each flow, how many hops are known before the first gap.
    """
    unanswered = np.zeros((len(flows.nics), MAX_HOPS + 1), np.bool_)
    short = (prefix < flows.hops) & ~flows.moved & ~flows.varying
    unanswered[flows.source[short], prefix[short]] = True
    # Dead flows from one NIC to one leaf port most likely end at the same fault, so the longest trace counts.
    dead = np.flatnonzero(flows.hops < 0)
    leaf = np.full(len(flows.nics), -1)
    np.maximum.at(leaf, flows.source, flows.routes[:, 0])
    keys = flows.source[dead] * (len(flows.addresses) + 1) + leaf[flows.target[dead]] + 1
    group = np.unique(keys, return_inverse=True)[1]
    longest = np.zeros(len(dead), np.int64)
    np.maximum.at(longest, group, prefix[dead])
    ended = np.zeros(len(prefix), np.bool_)
    ended[dead] = (prefix[dead] == longest[group]) & ~unanswered[flows.source[dead], prefix[dead]]
    return ended


def _untraced(flows: FlowReadings, whole: Flags) -> tuple[dict[str, str], Flags, Flags]:
    """Return why networks have no routes, which flows are in those, and which NICs are partly traced."""
    names, of_nic = np.unique([nic.network for nic in flows.nics], return_inverse=True)
    of_flow = of_nic[flows.source]
    reasons = {}
    hidden = np.zeros(len(whole), np.bool_)
    partly = np.zeros(len(flows.nics), np.bool_)
    for number, name in enumerate(names.tolist()):
        own = of_flow == number
        routed = own & (flows.hops > 0)
        if not (own & (flows.hops >= 0)).any():
            continue
        if not routed.any():
            reasons[name] = (
                "no router lies between the NICs: the network is one Ethernet segment, InfiniBand or a tunnel"
            )
        elif flows.varying[routed].mean() > _VARYING_SHARE:
            reasons[name] = (
                "the probes have no fixed routes: the network sprays packets, or routes adaptively"
            )
        elif (whole | flows.moved)[routed].mean() < 0.5:
            if (whole & routed & (flows.hops > 1)).any():
                partly |= of_nic == number
            else:
                reasons[name] = "the network's routers do not answer traces, or not yet"
        hidden |= own & (name in reasons)
    return reasons, hidden, partly


class _Builder:
    def __init__(
        self, flows: FlowReadings, switches: Mapping[str, str], routes: Integers, length: Integers
    ) -> None:
        self._flows = flows
        self._routes = routes
        self._length = length
        self.names = [*map(str, flows.nics), UNSEEN]
        self._unseen = count = len(flows.nics)
        # The last element makes the address -1 unseen.
        self._owner = np.append(
            self._named([switches.get(one, one) for one in flows.addresses]), self._unseen
        )
        first = np.full(count, -1)
        np.maximum.at(first, flows.source, routes[:, 0])
        self._leaf = self._owner[first]
        nics = np.arange(count)
        self.links: list[tuple[Integers, Integers, Integers]] = []
        self.columns: list[Integers] = [flows.source, count + flows.target]
        # A bonded NIC has one link for both of its leaves, so neither leaf may be named as that link's end.
        entered = self._owner[flows.routes[:, 0]]
        bonded = np.isin(
            nics, flows.source[(entered != self._unseen) & (entered != self._leaf[flows.source])]
        )
        self._only_leaf = np.where(bonded, self._unseen, self._leaf)
        self._add(LinkKind.NIC, nics, self._only_leaf, np.where(bonded, -1, first))
        self._add(LinkKind.NIC, self._only_leaf, nics)

    def add_switch_links(self, named: Flags) -> None:
        before = self._routes[:, :-1]
        after = self._routes[:, 1:]
        crossed = after >= 0
        before = before[crossed]
        after = after[crossed]
        shared = self._shared_addresses(before, after, named)
        keys = after * len(self.names) + np.where(shared[after], self._owner[before], 0)
        _, sample, link = np.unique(keys, return_index=True, return_inverse=True)
        # A link's source is named after a flow that has answered for its own first hop, if there is any.
        answered = np.flatnonzero(~self._flows.assumed[np.nonzero(crossed)[0]])
        links, firsts = np.unique(link[answered], return_index=True)
        sample[links] = answered[firsts]
        columns = np.full(crossed.shape, -1)
        port = after[sample]
        columns[crossed] = link + self._add(
            LinkKind.SWITCHES, self._owner[before[sample]], self._owner[port], port
        )
        self.columns += list(columns.T)

    def _shared_addresses(self, before: Integers, after: Integers, named: Flags) -> Flags:
        """Return which addresses answer for several ports: those reached from a NIC and from a switch, or
        from two switches that are known to differ.
        """
        shared = np.zeros(len(named), np.bool_)
        shared[after[np.isin(after, self._routes[:, 0])]] = True
        while True:
            known = (named | shared)[before]
            some = np.zeros(len(named), np.int64)
            some[after[known]] = self._owner[before[known]]
            found = after[known & (self._owner[before] != some[after])]
            if shared[found].all():
                return shared
            shared[found] = True

    def add_ends_of_traces(self) -> None:
        flows = self._flows
        length = self._length
        last = self._owner[self._routes[np.arange(len(length)), length - 1]]
        leaf = self._leaf[flows.target]
        # A NIC that does not even reach its own leaf explains these flows by itself.
        cut = (flows.hops < 0) & (length > 0) & (last != leaf) & (leaf != self._unseen)
        sources, link = np.unique(last[cut], return_inverse=True)
        # The next switch is known if it must be the same leaf for all these flows.
        before_leaf = length + 1 == flows.hops.max(initial=0)
        following = np.where(before_leaf, self._only_leaf[flows.target], self._unseen)[cut]
        targets = np.zeros(len(sources), np.int64)
        targets[link] = following
        targets[link[following != targets[link]]] = self._unseen
        column = np.full(len(cut), -1)
        column[cut] = link + self._add(LinkKind.TRACES_END, sources, targets)
        self.columns.append(column)

    def add_groups(self, hidden: Flags, zones: Mapping[str, str]) -> None:
        if not hidden.any():
            return
        flows = self._flows
        start = len(self.names)
        group = self._named(
            [
                f"zone {zones[nic.node]} in {nic.network}"
                if nic.node in zones
                else f"subnet {ip_interface(nic.address).network}"
                for nic in flows.nics
            ]
        )
        groups = np.arange(start, len(self.names))
        unseen = np.full(len(groups), self._unseen)
        several = np.bincount(group)[group] > 1
        crossing = hidden & (group[flows.source] != group[flows.target])
        for nics, ends in ((flows.source, (groups, unseen)), (flows.target, (unseen, groups))):
            first = self._add(LinkKind.GROUP, *ends)
            self.columns.append(np.where(crossing & several[nics], first + group[nics] - start, -1))

    def tiers(self) -> Integers:
        ttl = np.arange(1, MAX_HOPS + 1)
        passed = self._routes >= 0
        height = np.where(
            self._flows.hops[:, None] > 0, np.minimum(ttl, self._length[:, None] + 1 - ttl), ttl
        )
        tiers = np.full(len(self.names), -1)
        tiers[: self._unseen] = 0
        tiers[self._owner[self._routes[passed]]] = height[passed]
        return tiers

    def _named(self, names: list[str]) -> Integers:
        """Append the distinct names, and return the position of each."""
        found: dict[str, int] = {}
        numbers = [found.setdefault(name, len(self.names) + len(found)) for name in names]
        self.names += found
        return np.array(numbers, np.int64)

    def _add(
        self, kind: LinkKind, sources: Integers, targets: Integers, ports: Integers | None = None
    ) -> int:
        """Append links, and return the number of the first."""
        first = sum(len(kinds) for _, kinds, _ in self.links)
        count = len(sources)
        ports = np.full(count, -1) if ports is None else ports
        self.links.append((np.column_stack([sources, targets]), np.full(count, kind.value), ports))
        return first
