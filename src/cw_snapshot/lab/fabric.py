"""The routers of a leaf-spine lab: creating them, and cutting and degrading their links.

    spine1   spine2        each a namespace, with a cable to every leaf
      │  \\   /  │
    leaf1    leaf2         routes over all spines by ECMP, on addresses and ports
     │ │      │ │
    n1 n2    n3 n4         each NIC has a cable of its own, through a bridge of its own

Nodes keep the addresses of a flat lab, but reach each other only through their leaf. The bridge in a NIC's
cable lets `lab cut`, `kill` and `isolate` work as ever.

A *cable* is a veth pair, and a *link* is one direction of it. `plan` is the lab's topology (`topology.py`),
in which `switch` is the namespace with all bridges. A *trace* is the traceroute with which `network probe`
learns the paths.
"""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NotRequired, TypedDict

from cw_snapshot._system.launcher import NULL, PIPE, HelperMode, HelperProcess, bare_python
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.lab import cross_traffic, namespaces
from cw_snapshot.lab.topology import LabNode, LabPort, LabTopology
from cw_snapshot.snapshot.native import tool

_FAULTS = "link-faults"
"""A folder in the lab's, with a file for each direction of a link that is cut or degraded."""
_ROUTER_SETTINGS = {
    "ip_forward": 1,
    # By addresses, protocol and ports, and not by the hash that the sender's socket has left on the packet.
    "fib_multipath_hash_policy": 3,
    "fib_multipath_hash_fields": 0x37,
    "icmp_errors_use_inbound_ifaddr": 1,
}
_ANY_SOURCE = {"conf/all/rp_filter": 0, "conf/default/rp_filter": 0}


class NoSuchLinkError(CwError):
    """Lab {lab} has no link between {one} and {other}.

    Fix: {fix}
    """

    code = "no-such-link"
    exit_code = ExitCode.NOT_FOUND


@dataclass(frozen=True, slots=True)
class LabLink:
    """One direction of a cable, with the namespace and interface at which packets enter it, and leave it."""

    source: str
    target: str
    entry: tuple[str, str]
    exit: tuple[str, str]

    @property
    def reverse(self) -> LabLink:
        return LabLink(self.target, self.source, self.exit, self.entry)


class LinkFaultJson(TypedDict):
    """What is wrong with one direction of a cable."""

    source: str
    target: str
    cut: bool
    loss: float
    queue_seconds: float
    pid: NotRequired[int]
    """Only in the fault's file: the process that fills the queue, or 0."""


def _address(plan: LabTopology, router: str, other: str) -> str:
    """Return a router's address on its cable to another: 10.BLOCK.(160 + SPINE).LEAF at the leaf's end, and
    10.BLOCK.(192 + SPINE).LEAF at the spine's.
    """
    leaf, spine = sorted((router, other))
    leaf_number = int(leaf.removeprefix("leaf"))
    spine_number = int(spine.removeprefix("spine"))
    first_subnet = 160 if router == leaf else 192
    return f"10.{plan.block}.{first_subnet + spine_number}.{leaf_number}"


def _nics(plan: LabTopology) -> Iterator[tuple[LabNode, LabPort]]:
    return ((node, port) for node in plan.members for port in node.nics)


def addresses(plan: LabTopology) -> dict[str, list[str]]:
    """Return each router's addresses, as a cluster file has them."""
    by_router = {
        name: [_address(plan, name, other) for other in plan.neighbours(name)] for name in plan.routers
    }
    for node, port in _nics(plan):
        by_router[node.leaf].append(port.gateway)
    return by_router


def _set_sysctls(namespace: str, settings: dict[str, int]) -> None:
    script = "; ".join(f"echo {value} >/proc/sys/net/ipv4/{name}" for name, value in settings.items())
    namespaces.run([*namespaces.command_prefix(namespace), "sh", "-ec", script])


def lift_icmp_limit(plan: LabTopology) -> None:
    """Let the routers answer every trace. By default, like Linux switches, they answer once a second."""
    for name in plan.routers:
        _set_sysctls(plan.namespace_of(name), {"icmp_ratemask": 0})


def create(plan: LabTopology) -> None:
    """Cable and configure the routers. All namespaces and the nodes' NICs exist already."""
    commands: dict[str, list[str]] = {name: ["link set lo up"] for name in plan.routers}
    cables = []
    for name in plan.routers:
        _set_sysctls(plan.namespace_of(name), _ANY_SOURCE | _ROUTER_SETTINGS)
        for other in plan.neighbours(name):
            if name < other:  # the leaf creates the cable, since its commands run before the spine's
                commands[name].append(
                    f"link add {other} type veth peer name {name} netns {plan.namespace_of(other)}"
                )
            cable = f"{_address(plan, name, other)} peer {_address(plan, other, name)}"
            commands[name] += [f"address add {cable} dev {other}", f"link set {other} up"]

    for node, port in _nics(plan):
        leaf_port = f"{port.name}-l"
        cables += [
            f"link add {leaf_port} type veth peer name {port.name} netns {plan.namespace_of(node.leaf)}"
        ]
        cables += [f"link set {leaf_port} master {port.bridge}", f"link set {leaf_port} up"]
        commands[node.leaf] += [
            f"address add {port.gateway} peer {port.ipv4.ip} dev {port.name}",
            f"link set {port.name} up",
        ]
        for spine in plan.neighbours(node.leaf):
            commands[spine].append(f"route add {port.ipv4.ip} via {_address(plan, node.leaf, spine)}")

    namespaces.batch(cables, namespace=plan.switch)
    for name, router_commands in commands.items():
        namespaces.batch(router_commands, namespace=plan.namespace_of(name))
    _route(plan, set())

    for node in plan.members:
        # Routers answer traces from addresses that a node reaches by another NIC.
        _set_sysctls(node.namespace, _ANY_SOURCE | {f"conf/{port.nic}/rp_filter": 0 for port in node.nics})
        routes = [f"route replace default via {node.nics[0].gateway} dev {node.nics[0].nic} onlink"]
        for port in node.nics:  # the halves of its subnet take precedence over the whole
            routes += [
                f"route add {half} via {port.gateway} dev {port.nic} onlink"
                for half in port.ipv4.network.subnets()
            ]
        namespaces.batch(routes, namespace=node.namespace)


def _route(plan: LabTopology, cut: set[frozenset[str]]) -> None:
    """Give each leaf its routes over the spines that reach the other leaf, as a routing protocol would."""
    for leaf in plan.routers[: plan.leaves]:
        commands = []
        for node, port in _nics(plan):
            if node.leaf == leaf:
                continue
            hops = []
            for spine in plan.neighbours(leaf):
                cables = {frozenset((spine, leaf)), frozenset((spine, node.leaf))}
                if cables.isdisjoint(cut):
                    hops.append(f"nexthop via {_address(plan, spine, leaf)}")
            if hops:
                commands.append(f"route replace {port.ipv4.ip} {' '.join(hops)}")
            else:
                commands.append(f"route replace blackhole {port.ipv4.ip}")
        namespaces.batch(commands, namespace=plan.namespace_of(leaf))


def find_link(plan: LabTopology, source: str, target: str) -> LabLink:
    """Return the link between two ends. Each is a router, NODE:NIC, or a node for its first NIC."""
    if source in plan.routers and target in plan.neighbours(source):
        # A router's interface is named after the router at the other end of its cable.
        return LabLink(
            source, target, (plan.namespace_of(source), target), (plan.namespace_of(target), source)
        )

    nics = _nics(plan) if plan.leaves else ()
    for node, port in nics:
        # The link's ends are the bridge's two ports. A queue on the node itself would delay packets before
        # they get their timestamps.
        uplink = LabLink(
            f"{node.name}:{port.nic}", node.leaf, (plan.switch, f"{port.name}-l"), (plan.switch, port.name)
        )
        if source in (node.name, uplink.source) and target == node.leaf:
            return uplink
        if target in (node.name, uplink.source) and source == node.leaf:
            return uplink.reverse
    fix = "name a leaf and a spine, or a node and its leaf; `cw-snapshot lab status` shows them."
    flat = "create a lab with --leaves and --spines."
    raise NoSuchLinkError(lab=plan.name, one=source, other=target, fix=fix if plan.leaves else flat)


def faults(folder: Path) -> list[LinkFaultJson]:
    """Return the fault of each link that is not healthy."""
    records = [_read_fault(file) for file in sorted(folder.glob(f"{_FAULTS}/*.json"))]
    for fault in records:
        fault.pop("pid", None)
    return records


def _read_fault(file: Path) -> LinkFaultJson:
    fault: LinkFaultJson = json.loads(file.read_text())
    return fault


def _fault_file(folder: Path, link: LabLink) -> Path:
    return folder / _FAULTS / f"{link.source}>{link.target}.json"


def degrade(
    folder: Path, link: LabLink, loss: float = 0, queue_seconds: float = 0, *, cut: bool = False
) -> None:
    """Replace the faults of one direction of a link.

    :param loss: the share of packets to drop.
    :param queue_seconds: other traffic comes in bursts that fill a queue of this length.
    :param cut: record the link as cut. That changes no route; `set_cut` does.
    """
    entry_namespace, device = link.entry
    exit_namespace, exit_device = link.exit
    fault_file = _fault_file(folder, link)
    inside = namespaces.command_prefix(entry_namespace)

    # Remove the earlier queue, and the process that filled it.
    with suppress(FileNotFoundError, ProcessLookupError):
        previous_sender = _read_fault(fault_file)["pid"]
        if previous_sender in namespaces.processes([entry_namespace]):
            os.kill(previous_sender, signal.SIGKILL)
    with suppress(namespaces.IpFailedError):  # it has none
        namespaces.run([*inside, "tc", "qdisc", "delete", "dev", device, "root"])

    # Packets are dropped where they leave the cable.
    table = f"table netdev fault_{exit_device.replace('-', '_')}"
    rule = "drop" if loss == 1 else f"numgen random mod 1000000 < {round(loss * 1e6)} drop"
    # ARP passes, or the opposite direction would fail too.
    hook = f'type filter hook ingress device "{exit_device}" priority 0'
    chain = f"{table} {{\nchain loss {{\n{hook}; meta protocol ip {rule}\n}}\n}}\n"
    script = f"add {table}\ndelete {table}\n"  # `delete` alone would fail if there is no such table
    if loss:
        script += chain
    namespaces.run([*namespaces.command_prefix(exit_namespace), tool("nft"), "-f", "-"], script)

    pid = 0
    if queue_seconds:
        namespaces.run([*inside, "tc", "qdisc", "add", "dev", device, "root", *cross_traffic.QDISC.split()])
        command = [*inside, *bare_python(cross_traffic.__file__, device, queue_seconds)]
        sender = HelperProcess("cross traffic", command, HelperMode.DAEMON, stdio=(NULL, PIPE, NULL))
        with sender.stdout:
            sender.stdout.readline()
        pid = sender.pid
        sender.disown()

    fault_file.unlink(missing_ok=True)
    has_fault = loss or queue_seconds or cut
    if has_fault:
        fault = LinkFaultJson(
            source=link.source, target=link.target, cut=cut, loss=loss, queue_seconds=queue_seconds, pid=pid
        )
        fault_file.parent.mkdir(exist_ok=True)
        fault_file.with_suffix(".new").write_text(json.dumps(fault))
        fault_file.with_suffix(".new").replace(fault_file)


def set_cut(plan: LabTopology, folder: Path, link: LabLink, *, cut: bool) -> None:
    """Make both directions of a link healthy, or cut a link between routers. A cut link drops every packet,
    and is taken out of the routes a moment later.
    """
    for direction in (link, link.reverse):
        # As a share of packets, True is all and False is none.
        degrade(folder, direction, loss=cut, cut=cut)
    _route(plan, {frozenset((fault["source"], fault["target"])) for fault in faults(folder) if fault["cut"]})
