"""`cw-snapshot lab`: a virtual cluster on one machine.

A lab is either flat, with its nodes on common bridges, or leaf-spine: each node is cabled to a *leaf* router,
and every leaf to every *spine* router. `lab.plan` is its topology. The module `network` changes the links of
the nodes' NICs, and `fabric` those of the routers (docs/guides/lab.md).
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from dataclasses import asdict

import click
from click.core import ParameterSource

from cw_snapshot.cli.base.command import CommandContext, absolute, command, settings_options
from cw_snapshot.cli.base.groups import CommandGroup
from cw_snapshot.cli.base.parameters import parse_seconds
from cw_snapshot.cli.lab_output import fault_text, node_state, print_labs, status_of
from cw_snapshot.coordinator.host.resource_limits import callers_core_limit
from cw_snapshot.coordinator.records.directory import require_root
from cw_snapshot.errors import ExitCode, UsageError
from cw_snapshot.lab import fabric, host_names, labs, namespaces, network
from cw_snapshot.lab.labs import Lab


def _default_lab() -> str:
    """Return the default of --lab: the name of the lab whose cluster file is in CW_SNAPSHOT_CLUSTER, or else
    the name "lab".
    """
    folder = absolute(os.environ.get("CW_SNAPSHOT_CLUSTER", "")).parent
    return folder.name if folder.parent == labs.FOLDER else "lab"


_MEANINGS = {
    ExitCode.REFUSED: "refused before anything was done",
    ExitCode.NOT_FOUND: "no such lab, node or link",
}
_lab_option = click.option(
    "--lab", "name", default=_default_lab, help="Lab name (default: from CW_SNAPSHOT_CLUSTER, or lab)."
)


@click.group("lab", cls=CommandGroup)
def lab_command() -> None:
    """Run a virtual cluster on this machine: namespaces as nodes, with links that can be cut.

    \b
    cw-snapshot lab up --node-count 4 --nic-count 2
    cw-snapshot lab exec n1 -- ping -c 1 n2
    cw-snapshot lab cut n1 eth0
    cw-snapshot lab down
    """


@command("up", ExitCode.REFUSED, meanings=_MEANINGS)
@settings_options()
@_lab_option
@click.option(
    "--node-count",
    "nodes",
    default=2,
    show_default=True,
    help="The number of nodes: n1, n2, …",
)
@click.option(
    "--nic-count",
    "nics",
    default=2,
    help="The number of NICs on each node: eth0, eth1, … (default: 2, or 1 with --leaves).",
)
@click.option("--leaves", default=0, help="Connect the nodes through this many leaf routers: leaf1, leaf2, …")
@click.option(
    "--spines", default=0, help="Connect the leaves through this many spines, with ECMP: spine1, spine2, …"
)
@click.option("--etcd", is_flag=True, help="Keep the cluster's state in a real etcd: etcd1, etcd2, etcd3.")
def up_command(
    context: CommandContext, name: str, nodes: int, nics: int, leaves: int, spines: int, etcd: bool
) -> None:
    """Create a lab. Does nothing if the lab is already up with the same topology.

    \b
    cw-snapshot lab up --node-count 4 --nic-count 2
    """
    require_root()
    if leaves and click.get_current_context().get_parameter_source("nics") is ParameterSource.DEFAULT:
        nics = 1
    with callers_core_limit():  # agents pass it on to jobs
        lab, is_new = labs.up(name, nodes, nics, etcd=etcd, leaves=leaves, spines=spines)
    status = status_of(lab)

    def text() -> None:
        print_labs([status])
        click.echo(f"\nexport CW_SNAPSHOT_CLUSTER={lab.cluster_file}")

    context.emit("lab-up", {**asdict(status), "made": is_new}, text)


@command("status", ExitCode.NOT_FOUND, meanings=_MEANINGS)
@settings_options()
@click.option("--lab", "name", help="Show only this lab.")
def status_command(context: CommandContext, name: str | None) -> None:
    """Show the labs, their nodes and the state of their links.

    \b
    cw-snapshot lab status
    """
    require_root()
    chosen_labs = [labs.find(name)] if name is not None else labs.list_labs()
    statuses = []
    for lab in chosen_labs:
        try:
            statuses.append(status_of(lab))
        except namespaces.IpFailedError:
            is_shutting_down = network.missing_parts(lab.plan)
            if not is_shutting_down:
                raise
    context.answer("lab-status", {"labs": list(map(asdict, statuses))}, lambda: print_labs(statuses))


@command("down", ExitCode.NOT_FOUND, meanings=_MEANINGS)
@settings_options()
@_lab_option
def down_command(context: CommandContext, name: str) -> None:
    """Kill everything that runs in a lab, and remove the lab.

    \b
    cw-snapshot lab down
    """
    require_root()
    labs.down(name)
    context.emit("lab-down", {"lab": name}, lambda: click.echo(f"lab {name} is down"))


@command(
    "exec",
    ExitCode.REFUSED,
    ExitCode.NOT_FOUND,
    context_settings={"allow_interspersed_args": False},
    meanings=_MEANINGS,
)
@_lab_option
@click.argument("node")
@click.argument("words", metavar="CMD...", nargs=-1, required=True, type=click.UNPROCESSED)
def exec_command(name: str, node: str, words: tuple[str, ...]) -> None:
    """Run a command on a node and exit with its status.

    \b
    cw-snapshot lab exec n1 -- ping -c 1 n2
    """
    require_root()
    lab = labs.find(name)
    lab.require_power(node)
    prefix = host_names.node_command_prefix(lab.plan, lab.folder, lab.node(node))
    try:
        with callers_core_limit():
            os.execvp(prefix[0], [*prefix, *words])
    except OSError as error:
        raise UsageError(what=f"{prefix[0]} can't be started: {error.strerror}") from error


@command("cut", ExitCode.NOT_FOUND, meanings=_MEANINGS)
@settings_options()
@_lab_option
@click.option("--silent", is_flag=True, help="Drop every frame, but keep the carrier up.")
@click.argument("node")
@click.argument("nic")
def cut_command(context: CommandContext, name: str, silent: bool, node: str, nic: str) -> None:
    """Cut the link of one NIC, as if its cable were pulled.

    NODE and NIC may also be a leaf and a spine. The routes over their link are then withdrawn, except with
    --silent.

    \b
    cw-snapshot lab cut n1 eth0
    """
    require_root()
    lab = labs.find(name)
    is_between_routers = node in lab.plan.routers and nic in lab.plan.routers
    if is_between_routers:
        link = fabric.find_link(lab.plan, node, nic)
        # A silent cut keeps the link in the routes, and drops all its packets.
        fabric.set_cut(lab.plan, lab.folder, link, cut=not silent)
        if silent:
            for direction in (link, link.reverse):
                fabric.degrade(lab.folder, direction, loss=1)
    else:
        network.cut(lab.plan, lab.node(node), nic, silent=silent)
    link_state = network.LinkState.SILENT if silent else network.LinkState.CUT
    document = {"lab": name, "node": node, "nic": nic, "link": link_state.value}
    context.emit("lab-link", document, lambda: click.echo(f"{node} {nic}: {link_state}"))


@command("reconnect", ExitCode.NOT_FOUND, meanings=_MEANINGS)
@settings_options()
@_lab_option
@click.argument("node")
@click.argument("nic")
def reconnect_command(context: CommandContext, name: str, node: str, nic: str) -> None:
    """Reconnect a NIC whose link was cut.

    NODE and NIC may also be the two ends of a link that was cut or degraded, such as spine2 and leaf1.

    \b
    cw-snapshot lab reconnect n1 eth0
    """
    require_root()
    lab = labs.find(name)
    names_link_by_its_ends = node in lab.plan.routers or nic in lab.plan.routers
    if names_link_by_its_ends:
        fabric.set_cut(lab.plan, lab.folder, fabric.find_link(lab.plan, node, nic), cut=False)
    else:
        network.repair(lab.plan, lab.node(node), nic)
        # In a leaf-spine lab, also undo a `lab degrade` of the link between this NIC and its leaf.
        leaf = lab.node(node).leaf
        if leaf:
            fabric.set_cut(lab.plan, lab.folder, fabric.find_link(lab.plan, f"{node}:{nic}", leaf), cut=False)
    document = {"lab": name, "node": node, "nic": nic, "link": network.LinkState.UP.value}
    context.emit("lab-link", document, lambda: click.echo(f"{node} {nic}: {network.LinkState.UP}"))


def _parse_percent(text: str) -> float:
    if not re.fullmatch(r"(\d+(\.\d{0,4})?|\.\d{1,4}) ?%|0", text.strip()) or float(text.strip(" %")) > 100:
        raise ValueError(f"{text!r} is not a share from 0.0001% to 100%, with its percent sign")
    return float(text.strip(" %")) / 100


@command("degrade", ExitCode.NOT_FOUND, meanings={ExitCode.NOT_FOUND: "no such lab or link"})
@settings_options()
@_lab_option
@click.option(
    "--loss", type=_parse_percent, metavar="PERCENT", help="Drop this share of packets, such as 1%."
)
@click.option(
    "--queue",
    type=parse_seconds,
    metavar="DURATION",
    help="Add bursts of traffic that delay packets by up to this time, such as 1ms.",
)
@click.argument("source", metavar="FROM")
@click.argument("target", metavar="TO")
def degrade_command(
    context: CommandContext, name: str, loss: float | None, queue: float | None, source: str, target: str
) -> None:
    """Add loss or delay to one direction of one link of a leaf-spine lab, in place of its earlier faults.

    FROM and TO are a leaf and a spine, or a leaf and one of its nodes (n1, or n1:eth1). A link with a queue
    carries 50 Mbit/s. `lab reconnect FROM TO` repairs the link.

    \b
    cw-snapshot lab degrade spine2 leaf1 --loss 1%
    """
    require_root()
    if loss is None and queue is None:
        raise UsageError(what="give --loss, --queue or both")
    if queue and not 0.0005 <= queue <= 0.02:
        raise UsageError(what="--queue must be 0.5ms to 20ms")
    lab = labs.find(name)
    link = fabric.find_link(lab.plan, source, target)
    is_cut = any(
        fault["cut"] and fault["source"] == link.source and fault["target"] == link.target
        for fault in fabric.faults(lab.folder)
    )
    if is_cut:
        raise UsageError(what=f"that link is cut: run `cw-snapshot lab reconnect {source} {target}` first")
    fabric.degrade(lab.folder, link, loss or 0, queue or 0)
    fault: fabric.LinkFaultJson = {
        "source": link.source,
        "target": link.target,
        "cut": False,
        "loss": loss or 0,
        "queue_seconds": queue or 0,
    }
    context.emit("lab-degrade", {"lab": name, **fault}, lambda: click.echo(fault_text(fault)))


@command("kill", ExitCode.NOT_FOUND, meanings=_MEANINGS)
@settings_options()
@_lab_option
@click.option(
    "--unconfirmed",
    is_flag=True,
    help="Don't mark the node as off, so that a recovery gets no proof of death from the scheduler.",
)
@click.argument("node")
def kill_command(context: CommandContext, name: str, unconfirmed: bool, node: str) -> None:
    """Simulate a power loss: cut a node's links, kill its processes, and erase its cache.

    NODE may also be a member of the lab's etcd, such as etcd2, or etcd for all three. The member's data is
    kept.

    \b
    cw-snapshot lab kill n2
    """
    _change(
        context,
        name,
        node,
        change=lambda lab: lab.kill(node, confirmed=not unconfirmed),
        change_etcd=lambda lab, members: lab.etcd.kill(*members),
    )


@command("revive", ExitCode.NOT_FOUND, meanings=_MEANINGS)
@settings_options()
@_lab_option
@click.argument("node")
def revive_command(context: CommandContext, name: str, node: str) -> None:
    """Put a killed, isolated or drained node back into service.

    NODE may also be a member of the lab's etcd, such as etcd2, or etcd for all three.

    \b
    cw-snapshot lab revive n2
    """
    _change(context, name, node, lambda lab: lab.revive(node), lambda lab, members: lab.revive_etcd(*members))


@command("drain", ExitCode.NOT_FOUND, meanings=_MEANINGS)
@settings_options()
@_lab_option
@click.option(
    "--reason", default="drained by hand", help="The reason for the drain, shown in logs and refusals."
)
@click.argument("node")
def drain_command(context: CommandContext, name: str, reason: str, node: str) -> None:
    """Ask jobs to leave a node, as a scheduler does.

    \b
    cw-snapshot lab drain n2
    """
    _change(context, name, node, lambda lab: lab.drain(node, reason))


@command("isolate", ExitCode.NOT_FOUND, meanings=_MEANINGS)
@settings_options()
@_lab_option
@click.argument("node")
def isolate_command(context: CommandContext, name: str, node: str) -> None:
    """Silence all links of a node, including the link of its agent. The node's processes keep running.

    NODE may also be a member of the lab's etcd, such as etcd2, or etcd for all three. The member is silenced
    with SIGSTOP.

    \b
    cw-snapshot lab isolate n2
    """
    _change(context, name, node, lambda lab: lab.isolate(node), lambda lab, members: lab.etcd.pause(*members))


@command("rejoin", ExitCode.REFUSED, ExitCode.NOT_FOUND, meanings=_MEANINGS)
@settings_options()
@_lab_option
@click.argument("node")
def rejoin_command(context: CommandContext, name: str, node: str) -> None:
    """Reconnect an isolated node, or an isolated member of the lab's etcd.

    \b
    cw-snapshot lab rejoin n2
    """

    def rejoin_members(lab: Lab, members: list[str]) -> None:
        for member in members:
            if lab.etcd.state(member) == "killed":
                raise labs.NodeKilledError(lab=name, node=member)
        lab.revive_etcd(*members)

    _change(context, name, node, lambda lab: lab.rejoin(node), rejoin_members)


def _change(
    context: CommandContext,
    name: str,
    node: str,
    change: Callable[[Lab], None],
    change_etcd: Callable[[Lab, list[str]], None] | None = None,
) -> None:
    """Apply `change` to a node, or `change_etcd` if `node` names etcd members. Print the new state."""
    require_root()
    lab = labs.find(name)
    members = lab.etcd_members(node) if change_etcd else []
    if change_etcd and members:
        change_etcd(lab, members)
        state = lab.etcd.state(members[0])
    else:
        with callers_core_limit():  # a new agent passes it on to jobs
            change(lab)
        state = node_state(lab, node, network.links(lab.plan))
    document = {"lab": name, "node": node, "state": state}
    context.emit("lab-node", document, lambda: click.echo(f"{node}: {state}"))


for _command in (
    up_command,
    status_command,
    down_command,
    exec_command,
    cut_command,
    degrade_command,
    reconnect_command,
    kill_command,
    revive_command,
    drain_command,
    isolate_command,
    rejoin_command,
):
    lab_command.add_command(_command)
