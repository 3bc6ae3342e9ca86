"""Which NICs probe each other, over how many flows.

All pairs would be too many, and are not needed: a fat tree has as many links in each tier as it has NICs, so
a few flows from each NIC cross every link, at any size.

Up to 9 NICs probe all others. Beyond that, each NIC probes its 8 neighbours in 4 random rings.
"""

from __future__ import annotations

import math
import random
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from ipaddress import ip_interface
from itertools import chain, combinations

from cw_snapshot.coordinator.diagnostics.links.rounds import Networks, NicUnderTest
from cw_snapshot.coordinator.protocol.messages.probes import FlowJson, ProbeNicJson

_PEERS = 8
_LEAST_FLOWS = 16
_MOST_FLOWS = 64
_FLOWS_OF_SMALL_NETWORKS = 8192
"""A network with few NICs may still have many spines, so each NIC gets more flows."""


def routed_networks(nics: Sequence[NicUnderTest]) -> Networks:
    """Group the NICs that should reach each other: a subnet that all nodes are in, or else the NICs of one
    name.

    An address that several NICs have is left out: as a rule, it is that of a bridge inside each node.
    """
    holders = Counter(nic.ip for nic in nics)
    subnets = defaultdict(list)
    for nic in sorted(nics):
        if holders[nic.ip] == 1:
            subnets[str(ip_interface(nic.address).network)].append(nic)

    node_count = len({nic.node for nic in nics})
    networks = defaultdict(list)
    for subnet, members in subnets.items():
        has_all_nodes = len({nic.node for nic in members}) == node_count
        suffix = " (IPv6)" if ":" in subnet else ""
        for nic in members:
            networks[subnet if has_all_nodes else nic.name + suffix].append(nic)
    return {
        name: sorted(members) for name, members in networks.items() if len({nic.node for nic in members}) > 1
    }


def plan_flows(
    networks: Networks, ports: Mapping[NicUnderTest, int], mtus: Mapping[NicUnderTest, int], seed: int = 0
) -> dict[str, list[ProbeNicJson]]:
    """Return each node's NICs with their flows. Each flow has one that goes the opposite way.

    :param ports: where each NIC receives probes. NICs without one get no flows.
    """
    plans: dict[str, list[ProbeNicJson]] = defaultdict(list)
    shuffler = random.Random(seed)  # noqa: S311
    nic_count = 0
    flow_count = 0
    for network, members in networks.items():
        nics = [nic for nic in members if nic in ports]
        nic_plans = [
            ProbeNicJson(number=number, name=nic.name, address=nic.address, network=network, flows=[])
            for number, nic in enumerate(nics, nic_count)
        ]
        pairs = _pairs_across_nodes(nics, shuffler)
        peer_counts = Counter(chain.from_iterable(pairs))
        flows_per_nic = max(_LEAST_FLOWS, min(_MOST_FLOWS, _FLOWS_OF_SMALL_NETWORKS // max(len(nics), 1)))

        for pair in pairs:
            mtu = min(mtus[nics[end]] for end in pair)
            flows_per_direction = math.ceil(flows_per_nic / min(peer_counts[end] for end in pair))
            for _ in range(flows_per_direction):
                # Opposite flows get the ids 2n and 2n + 1, by which readings.py matches them.
                for source, target in (pair, pair[::-1]):
                    peer = nics[target]
                    number = nic_count + target
                    flow = FlowJson(
                        id=flow_count, peer=number, node=peer.node, address=peer.ip, port=ports[peer], mtu=mtu
                    )
                    nic_plans[source]["flows"].append(flow)
                    flow_count += 1

        for nic, planned in zip(nics, nic_plans, strict=True):
            if planned["flows"]:
                # The probes of one tick then go to different peers.
                shuffler.shuffle(planned["flows"])
                plans[nic.node].append(planned)
        nic_count += len(nics)
    return plans


def _pairs_across_nodes(nics: Sequence[NicUnderTest], shuffler: random.Random) -> list[tuple[int, int]]:
    """Return the pairs that probe each other, as positions in `nics`. No pair is within one node."""
    pairs = [
        (first, second)
        for first, second in _pairs(len(nics), shuffler)
        if nics[first].node != nics[second].node
    ]
    # A NIC whose neighbours are all on its own node gets two random peers instead.
    for unpaired in sorted(set(range(len(nics))).difference(*pairs)):
        on_other_nodes = [index for index, nic in enumerate(nics) if nic.node != nics[unpaired].node]
        peers = shuffler.sample(on_other_nodes, min(2, len(on_other_nodes)))
        pairs += [(unpaired, peer) for peer in peers]
    return pairs


def _pairs(count: int, shuffler: random.Random) -> Iterator[tuple[int, int]]:
    """Pair all with all, or each with its neighbours in a few random rings."""
    if count <= _PEERS + 1:
        yield from combinations(range(count), 2)
        return
    for _ in range(_PEERS // 2):
        ring = shuffler.sample(range(count), count)
        yield from zip(ring, [*ring[1:], ring[0]], strict=True)
