"""Creating a lab's namespaces, bridges and virtual cables (veth pairs), and cutting and repairing
the cables.

`plan` is the lab's topology; `topology.py` has the picture. Each NIC of a node is cabled to a *port* of a
bridge, and all bridges are in the namespace `plan.switch`. Faults are made at these ports.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from dataclasses import dataclass
from enum import StrEnum
from ipaddress import IPv4Network

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.lab import fabric, namespaces
from cw_snapshot.lab.topology import (
    HOST_PORT,
    LabNode,
    LabPort,
    LabTopology,
    belongs_to_lab,
    host_interface,
    parse_network,
)

_NODE_SETTINGS = (
    # One interface must not answer for the addresses of another one.
    ("net.ipv4.conf.all.arp_ignore", "1"),
    ("net.ipv4.conf.all.arp_announce", "2"),
)
# The states of a bridge's port, as `bridge link set` takes them.
_PORT_DISABLED = "0"
_PORT_FORWARDING = "3"
_CARRIER_SECONDS = 10
"""How long a repair waits for the bridge to notice a link's carrier. The kernel reports carriers from a work
queue, at times only once a second (net/core/link_watch.c).
"""


class NoSuchNicError(CwError):
    """Node {node} has no NIC {nic}; it has {nics}.

    Fix: name one of these NICs. The management NIC can't be cut, because the node's agent listens on it.
    """

    code = "no-such-nic"
    exit_code = ExitCode.USAGE


class LinkState(StrEnum):
    """The state of a node's network link."""

    UP = "up"
    CUT = "cut"
    """The link has no carrier, so the node's kernel knows that it is down."""
    SILENT = "cut silently"
    """The link has a carrier, but every Ethernet frame is dropped, so the node's kernel does not notice the
    fault.
    """


@dataclass(frozen=True, slots=True)
class NicState:
    """The addresses and the link state of one NIC of a node."""

    nic: str
    ipv4: str
    ipv6: str
    link: LinkState


def networks_in_use() -> Iterator[IPv4Network]:
    """Yield the networks of the host's addresses and of its routes in every routing table."""
    for route in json.loads(namespaces.ip("-json", "route", "show", "table", "all") or "[]"):
        net = parse_network(route.get("dst", ""))
        if net is not None:
            yield net
    for interface in json.loads(namespaces.ip("-json", "-4", "address", "show") or "[]"):
        for address in interface.get("addr_info", []):
            net = parse_network(f"{address['local']}/{address['prefixlen']}")
            if net is not None:
                yield net


def create(plan: LabTopology) -> None:
    """Create a lab's whole network. No part of it may exist yet."""
    for name in plan.namespaces:
        namespaces.ip("netns", "add", name)
    namespaces.batch(_switch(plan), namespace=plan.switch)
    host = plan.host_interface
    namespaces.batch(
        [
            f"link add {host} type veth peer name {HOST_PORT} netns {plan.switch}",
            f"address add {plan.host_address} dev {host}",
            f"link set {host} up",
        ]
    )
    namespaces.batch(
        [f"link set {HOST_PORT} master br-mgmt", f"link set {HOST_PORT} up"], namespace=plan.switch
    )
    for node in plan.members:
        _make_node(plan, node)
    if plan.leaves:
        fabric.create(plan)


def add_etcd_addresses(plan: LabTopology) -> None:
    """Give the bridges' namespace the addresses of etcd, which the host and the nodes can then reach."""
    commands = [f"address add {address} dev br-mgmt" for address in plan.etcd_addresses.values()]
    namespaces.batch(commands, namespace=plan.switch)


def _switch(plan: LabTopology) -> Iterator[str]:
    yield "link set lo up"
    for bridge in plan.bridges:
        yield f"link add {bridge} type bridge mcast_snooping 0"
        yield f"link set {bridge} up"
    for node in plan.members:
        for port in (node.management, *node.nics):
            yield f"link add {port.name} type veth peer name {port.nic} netns {node.namespace}"
            yield f"link set {port.name} master {port.bridge}"
            yield f"link set {port.name} up"


def _make_node(plan: LabTopology, node: LabNode) -> None:
    script = "; ".join(f"echo {value} >/proc/sys/{name.replace('.', '/')}" for name, value in _NODE_SETTINGS)
    namespaces.run([*namespaces.command_prefix(node.namespace), "sh", "-c", script])
    commands = ["link set lo up"]
    for port in (node.management, *node.nics):
        commands.append(f"address add {port.ipv4} dev {port.nic}")
        if not port.gateway:  # a NIC that leads to a leaf gets no IPv6 address
            # The address is ours alone: skip duplicate address detection, which takes a second.
            commands.append(f"address add {port.ipv6} dev {port.nic} nodad")
        commands.append(f"link set {port.nic} up")
    if node.nics:
        commands.append(f"route add default via {plan.gateway} dev {node.nics[0].nic} onlink")
    namespaces.batch(commands, namespace=node.namespace)


def remove(lab: str) -> None:
    """Remove everything left by the named lab, even a half-made one."""
    # The host's end of the cable goes first: a namespace dies only when its last process has.
    if host_interface(lab) in _host_cables():
        namespaces.ip("link", "delete", host_interface(lab))
    namespaces.delete(namespaces_of(lab))


def namespaces_of(lab: str) -> list[str]:
    """Return the names of a lab's namespaces, including half-created ones."""
    return [name for name in namespaces.names() if belongs_to_lab(name, lab)]


def missing_parts(plan: LabTopology) -> list[str]:
    """Return the namespaces and interfaces that the lab should have but does not."""
    missing = [f"namespace {name}" for name in plan.namespaces if not namespaces.exists(name)]
    if plan.host_interface not in _host_cables():
        missing.append(f"interface {plan.host_interface}")
    return missing


def _host_cables() -> set[str]:
    output = namespaces.ip("-json", "link", "show", "type", "veth")
    return {link["ifname"] for link in json.loads(output or "[]")}


def cut(plan: LabTopology, node: LabNode, nic: str, *, silent: bool) -> None:
    """Cut one cable: without carrier, as when it is pulled, or silently, as when a switch drops frames."""
    port = _port(node, nic)
    if silent:
        _set_forwarding(plan, port, on=False)
    else:
        namespaces.ip("-n", plan.switch, "link", "set", port.name, "down")


def repair(plan: LabTopology, node: LabNode, nic: str) -> None:
    """Restore a link that :func:`cut` has cut, in either way."""
    port = _port(node, nic)
    namespaces.ip("-n", plan.switch, "link", "set", port.name, "up")
    deadline = time.monotonic() + _CARRIER_SECONDS
    while True:
        try:
            return _set_forwarding(plan, port, on=True)
        except namespaces.IpFailedError:  # "Network is down", until the bridge has noticed the carrier
            if time.monotonic() > deadline:
                raise


def connect(plan: LabTopology, node: LabNode, *, on: bool) -> None:
    """Connect a lab's node to the network (`on`), or isolate it: the bridges then silently drop the Ethernet
    frames of all its NICs, including the management NIC. Links without a carrier are left as they are.
    """
    states = links(plan)
    ports = [port for port in (*node.nics, node.management) if states[port.name] is not LinkState.CUT]
    state = _PORT_FORWARDING if on else _PORT_DISABLED
    commands = "".join(f"link set dev {port.name} state {state}\n" for port in ports)
    namespaces.run(["bridge", "-n", plan.switch, "-batch", "-"], commands)
    if on:  # an unanswered ARP request would fail the next connection
        namespaces.ip("neighbour", "flush", "to", node.address, "dev", plan.host_interface)


def _port(node: LabNode, nic: str) -> LabPort:
    port = node.nic(nic)
    if port is None:
        raise NoSuchNicError(node=node.name, nic=nic, nics=", ".join(port.nic for port in node.nics))
    return port


def _set_forwarding(plan: LabTopology, port: LabPort, *, on: bool) -> None:
    """Turn forwarding on a bridge port on or off. A disabled port drops every frame but keeps its carrier
    (net/bridge/br_stp.c, br_set_state).
    """
    state = _PORT_FORWARDING if on else _PORT_DISABLED
    namespaces.run(["bridge", "-n", plan.switch, "link", "set", "dev", port.name, "state", state])


def links(plan: LabTopology) -> dict[str, LinkState]:
    """Return whether each of the lab's virtual cables (veth pairs) is up, cut or silently dropping frames,
    keyed by the name of its interface on the bridge's side.
    """
    states = {}
    output = namespaces.ip("-n", plan.switch, "-json", "-details", "link", "show", "type", "veth")
    for port in json.loads(output or "[]"):
        bridge_port = port.get("linkinfo", {}).get("info_slave_data", {})
        if "UP" not in port["flags"]:
            states[port["ifname"]] = LinkState.CUT
        elif bridge_port.get("state") != "forwarding":
            states[port["ifname"]] = LinkState.SILENT
        else:
            states[port["ifname"]] = LinkState.UP
    return states


def nics(node: LabNode, links_now: dict[str, LinkState]) -> list[NicState]:
    """Return the addresses and link states of a node's NICs."""
    return [
        NicState(
            port.nic,
            str(port.ipv4.ip),
            "" if port.gateway else str(port.ipv6.ip),
            links_now.get(port.name, LinkState.CUT),
        )
        for port in node.nics
    ]
