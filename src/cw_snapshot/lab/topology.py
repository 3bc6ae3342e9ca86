"""The topology of a lab: the names and addresses of its nodes, NICs and bridges. Pure.

    host ── cwl-1a2b3c4d ─┐
                          │ mgmt                      the namespace `cwlab-NAME.switch`
              br-mgmt ────┴──┬──────────┬──           holds all bridges
              br-eth0 ────┬──│───────┬──│──
              br-eth1 ──┬─│──│─────┬─│──│──
                       node n1     node n2            namespaces `cwlab-NAME.n1`, …
                       eth1 eth0 mgmt0

The bridges live in a namespace of their own: the host gets one interface, no rule of its firewall sees the
job's traffic, and deleting the namespaces leaves nothing. `fabric.py` has the picture of a leaf-spine lab.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterable
from dataclasses import dataclass, replace
from hashlib import blake2s
from ipaddress import IPv4Interface, IPv4Network, IPv6Interface, IPv6Network

MAX_NODES = 200
MAX_NICS = 16
MAX_LEAVES = 32
MAX_SPINES = 16
MANAGEMENT = "mgmt0"
"""Name of the management NIC in every node. Only isolating or killing the node cuts it."""
HOST_PORT = "host"
"""The name of the interface that leads to the host, in the namespace that holds the lab's bridges."""

_FIRST_BLOCK = 64
_BLOCKS = 64
"""The first value and the number of values of N in 10.N.0.0/16, a lab's network: 10.64.0.0/16 to
10.127.0.0/16.
"""
# A lab's addresses are 10.BLOCK.NET.HOST. NET is a NIC's index and HOST a node's number, except for these.
_GATEWAY_NETS = 128
_MANAGEMENT_NET = 255
_HOST_NUMBER = 254
_ETCD_NUMBERS = (251, 252, 253)


@dataclass(frozen=True, slots=True)
class LabPort:
    """One NIC of a node, and the port of the bridge that its cable leads to."""

    nic: str
    bridge: str
    name: str
    """The name of the bridge's end of the veth pair, in the namespace that holds the lab's bridges."""
    ipv4: IPv4Interface
    ipv6: IPv6Interface
    gateway: str = ""
    """In a leaf-spine lab, the leaf's address on this cable. Such a NIC gets no IPv6 address."""


@dataclass(frozen=True, slots=True)
class LabNode:
    """One node of a lab: a network namespace with a management NIC and the NICs that jobs use."""

    name: str
    namespace: str
    management: LabPort
    nics: tuple[LabPort, ...]
    leaf: str = ""

    @property
    def address(self) -> str:
        """The address of its management NIC, where its agent listens."""
        return str(self.management.ipv4.ip)

    def nic(self, name: str) -> LabPort | None:
        return next((port for port in self.nics if port.nic == name), None)


@dataclass(frozen=True, slots=True)
class LabTopology:
    """The names and addresses of a lab of `nodes` nodes with `nics` NICs each. Its IPv4 addresses lie in
    10.`block`.0.0/16.
    """

    name: str
    nodes: int
    nics: int
    block: int
    leaves: int = 0
    """0 for a flat lab, in which NICs of one name share a bridge."""
    spines: int = 0

    @property
    def routers(self) -> tuple[str, ...]:
        """The leaves, then the spines."""
        counts = {"leaf": self.leaves, "spine": self.spines}
        return tuple(f"{kind}{number + 1}" for kind, count in counts.items() for number in range(count))

    def neighbours(self, router: str) -> tuple[str, ...]:
        return self.routers[self.leaves :] if router.startswith("leaf") else self.routers[: self.leaves]

    def namespace_of(self, name: str) -> str:
        """Return the namespace of a node or router."""
        return f"cwlab-{self.name}.{name}"

    @property
    def switch(self) -> str:
        """The name of the namespace that holds the bridges."""
        return f"cwlab-{self.name}.switch"

    @property
    def host_interface(self) -> str:
        return host_interface(self.name)

    @property
    def host_address(self) -> IPv4Interface:
        return self._ipv4(_MANAGEMENT_NET, _HOST_NUMBER)

    @property
    def etcd_addresses(self) -> dict[str, IPv4Interface]:
        """The addresses for the members of an etcd, by name. They are put on the management bridge."""
        return {
            f"etcd{number}": self._ipv4(_MANAGEMENT_NET, host) for number, host in enumerate(_ETCD_NUMBERS, 1)
        }

    @property
    def gateway(self) -> str:
        """The nodes' default gateway, an unused address. Without a default route, a restored job could not
        even try to reach the addresses that its nodes had before.
        """
        return str(self._ipv4(0, _HOST_NUMBER).ip)

    @property
    def bridges(self) -> tuple[str, ...]:
        return ("br-mgmt", *dict.fromkeys(port.bridge for node in self.members for port in node.nics))

    @property
    def members(self) -> tuple[LabNode, ...]:
        return tuple(self._node(number) for number in range(1, self.nodes + 1))

    def node(self, name: str) -> LabNode | None:
        return next((node for node in self.members if node.name == name), None)

    @property
    def namespaces(self) -> tuple[str, ...]:
        """The names of all the lab's network namespaces: those of the nodes and routers, then the one that
        holds the bridges.
        """
        return (
            *(node.namespace for node in self.members),
            *map(self.namespace_of, self.routers),
            self.switch,
        )

    def _node(self, number: int) -> LabNode:
        name = f"n{number}"
        management = self._port(number, MANAGEMENT, "br-mgmt", _MANAGEMENT_NET)
        nics = [self._port(number, f"eth{index}", f"br-eth{index}", index) for index in range(self.nics)]
        if not self.leaves:
            return LabNode(name, self.namespace_of(name), management, tuple(nics))
        cabled = (
            replace(port, bridge=f"br-{port.name}", gateway=str(self._ipv4(_GATEWAY_NETS + index, number).ip))
            for index, port in enumerate(nics)
        )
        # The nodes are spread evenly over the leaves, in order.
        leaf = f"leaf{1 + (number - 1) * self.leaves // self.nodes}"
        return LabNode(name, self.namespace_of(name), management, tuple(cabled), leaf)

    def _port(self, node: int, nic: str, bridge: str, net: int) -> LabPort:
        ipv6 = IPv6Network(f"fd63:7700:{self.block:x}:{net:x}::/64")
        return LabPort(
            nic, bridge, f"n{node}-{nic}", self._ipv4(net, node), IPv6Interface((int(ipv6[node]), 64))
        )

    def _ipv4(self, net: int, host: int) -> IPv4Interface:
        return IPv4Interface(f"10.{self.block}.{net}.{host}/24")


def host_interface(lab: str) -> str:
    """Return the name of the lab's interface on the host. It is a hash, to fit in 15 characters
    (IFNAMSIZ).
    """
    return "cwl-" + blake2s(lab.encode(), digest_size=4).hexdigest()


def belongs_to_lab(namespace: str, lab: str) -> bool:
    """Return whether a namespace with this name is part of the lab."""
    return re.fullmatch(rf"cwlab-{re.escape(lab)}\.((n|leaf|spine)\d+|switch)", namespace) is not None


def network(block: int) -> IPv4Network:
    """Return the IPv4 network 10.`block`.0.0/16, from which one lab takes all its IPv4 addresses."""
    return IPv4Network(f"10.{block}.0.0/16")


def free_block(used: Iterable[IPv4Network], preferred: int = 0) -> int | None:
    """Choose a new lab's network: return an N for which 10.N.0.0/16 overlaps no network in `used`, or None if
    there is none.

    :param used: the networks of the host's addresses and routes, and of other labs. A default route
        (0.0.0.0/0) reserves nothing.
    :param preferred: an offset at which the search begins, so that labs that come up at the same time rarely
        choose the same N.
    """
    reserved = [net for net in used if net.prefixlen > 0]
    for step in range(_BLOCKS):
        block = _FIRST_BLOCK + (preferred + step) % _BLOCKS
        if not any(network(block).overlaps(net) for net in reserved):
            return block
    return None


def parse_network(text: str) -> IPv4Network | None:
    """Parse `10.1.0.0/16`, `10.1.2.3/24` or `10.1.2.3` as a network. Return None for `default` and
    for IPv6.
    """
    try:
        parsed = ipaddress.ip_network(text, strict=False)
    except ValueError:
        return None
    return parsed if isinstance(parsed, IPv4Network) else None
