"""The state of labs, as `lab up` and `lab status` print it. The fields are those of their JSON."""

from __future__ import annotations

from dataclasses import astuple, dataclass
from itertools import groupby

import click

from cw_snapshot.cli.base.tables import print_table
from cw_snapshot.lab import fabric, namespaces, network
from cw_snapshot.lab.labs import Lab


@dataclass(frozen=True)
class _LabNodeStatus:
    node: str
    address: str
    state: str
    nics: list[network.NicState]
    processes: int
    leaf: str | None


@dataclass(frozen=True)
class _LabMemberStatus:
    member: str
    endpoint: str
    state: str


@dataclass(frozen=True)
class LabStatus:
    lab: str
    cluster_file: str
    nodes: list[_LabNodeStatus]
    spines: list[str]
    link_faults: list[fabric.LinkFaultJson]
    etcd: list[_LabMemberStatus]


def status_of(lab: Lab) -> LabStatus:
    links = network.links(lab.plan)
    nodes = [
        _LabNodeStatus(
            node=node.name,
            address=node.address,
            state=node_state(lab, node.name, links),
            nics=network.nics(node, links),
            processes=len(namespaces.processes([node.namespace])),
            leaf=node.leaf or None,
        )
        for node in lab.plan.members
    ]
    spines = list(lab.plan.routers[lab.plan.leaves :])
    etcd = [
        _LabMemberStatus(member, lab.etcd.endpoints[member], lab.etcd.state(member))
        for member in lab.etcd_members("etcd")
    ]
    return LabStatus(lab.name, str(lab.cluster_file), nodes, spines, fabric.faults(lab.folder), etcd)


def node_state(lab: Lab, node: str, links: dict[str, network.LinkState]) -> str:
    state = lab.state(node)
    silent = links.get(lab.node(node).management.name) is network.LinkState.SILENT
    return "isolated" if silent and state != "killed" else state


def fault_text(fault: fabric.LinkFaultJson) -> str:
    direction = f"{fault['source']} -> {fault['target']}"
    if fault["cut"]:
        return f"{direction}: cut"
    parts = []
    if fault["loss"]:
        parts.append(f"{100 * fault['loss']:g} % loss")
    if fault["queue_seconds"]:
        parts.append(f"a queue of {1e3 * fault['queue_seconds']:g} ms")
    return f"{direction}: {', '.join(parts) or 'up'}"


def print_labs(statuses: list[LabStatus]) -> None:
    _print_nodes(statuses)
    _print_routers(statuses)
    _print_etcd_members(statuses)


def _print_nodes(statuses: list[LabStatus]) -> None:
    rows = [
        (
            lab.lab,
            node.node,
            node.address,
            nic.nic,
            nic.ipv4,
            nic.ipv6 or "-",
            nic.link,
            str(node.processes),
            node.state,
        )
        for lab in statuses
        for node in lab.nodes
        for nic in node.nics
    ]
    print_table(("LAB", "NODE", "MANAGEMENT", "NIC", "IPV4", "IPV6", "LINK", "PROCESSES", "STATE"), rows)


def _print_routers(statuses: list[LabStatus]) -> None:
    for lab in statuses:
        if not lab.spines:
            continue
        leaves = groupby(lab.nodes, key=lambda node: node.leaf or "")
        rows_of_leaves = [
            (lab.lab, leaf, " ".join(node.node for node in leaf_nodes), " ".join(lab.spines))
            for leaf, leaf_nodes in leaves
        ]
        click.echo()
        print_table(("LAB", "LEAF", "NODES", "SPINES"), rows_of_leaves)
        for fault in lab.link_faults:
            click.echo(fault_text(fault))


def _print_etcd_members(statuses: list[LabStatus]) -> None:
    members = [(lab.lab, *astuple(member)) for lab in statuses for member in lab.etcd]
    if members:
        click.echo()
        print_table(("LAB", "ETCD", "ENDPOINT", "STATE"), members)
