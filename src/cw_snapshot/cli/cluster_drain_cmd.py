"""`cw-snapshot cluster drain`: take nodes out of service."""

from __future__ import annotations

import click

from cw_snapshot.cli.base.command import CommandContext, command, settings_options
from cw_snapshot.cli.base.nodes_option import NodeNames
from cw_snapshot.cli.base.tables import printable
from cw_snapshot.cli.cluster_nodes_cmd import open_membership
from cw_snapshot.coordinator.schedulers.node_lines import merge_lines
from cw_snapshot.errors import ExitCode

_MAX_REASON_LENGTH = 500


@command(
    "drain", ExitCode.NOT_FOUND, ExitCode.UNREACHABLE, meanings={ExitCode.NOT_FOUND: "there is no such node"}
)
@settings_options("cluster")
@click.option(
    "--reason", metavar="TEXT", help="The reason for the drain. Commands show it when they skip the node."
)
@click.argument("nodes", type=NodeNames())
def drain_command(context: CommandContext, reason: str | None, nodes: list[str]) -> None:
    """Take NODES (A,B) out of service: they are not used as spares until `cluster resume`.

    Their jobs keep running. A policy with `migrate: {on: [drain]}` moves the jobs off, and so does `migrate`.
    With a cluster store, all machines see the drain. Slurm is not told.

    \b
    cw-snapshot cluster drain n3,n4 --reason 'ECC errors'
    """
    from cw_snapshot.coordinator.records import audit

    membership = open_membership(context, nodes)
    valid_text = (reason or "").encode(errors="replace").decode()
    single_line = " ".join(valid_text.split())
    stored_reason = single_line[:_MAX_REASON_LENGTH] or "no reason given"
    with audit.action(context.settings, "drain", nodes=nodes, reason=stored_reason):
        for node in nodes:
            membership.drain(node, stored_reason)
    reasons = {node: state.reason for node, state in membership.states(nodes).items()}
    lines = merge_lines(printable(f"{node} is drained: {text}") for node, text in reasons.items())
    context.emit("cluster-drain", {"drained": reasons}, lambda: click.echo("\n".join(lines)))
