"""`cw-snapshot network`: test the links between nodes, disable NICs, and locate the plugins for NCCL."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from cw_snapshot.cli.base.command import CommandContext, command, note, settings_options
from cw_snapshot.cli.base.groups import CommandGroup
from cw_snapshot.cli.base.nodes_option import NodeNames
from cw_snapshot.cli.base.parameters import parse_seconds
from cw_snapshot.cli.base.tables import print_table, printable, truncate
from cw_snapshot.cli.network_audit_cmd import audit_command
from cw_snapshot.cli.network_disable_cmd import disable_command, enable_command
from cw_snapshot.cli.network_probe_cmd import NICS, probe_command
from cw_snapshot.coordinator.diagnostics.links.faults import rate_text
from cw_snapshot.coordinator.schedulers.node_lines import merge_lines
from cw_snapshot.errors import ExitCode, UsageError
from cw_snapshot.snapshot.native import net_plugin, profiler_plugin, rccl_net_plugin

if TYPE_CHECKING:
    from cw_snapshot.coordinator.diagnostics.links.bandwidth import LinkTestReport

_PARTS = {"pair": "pair", "nic": "NIC", "switch": "switch side"}
_MAX_FAULTS_SHOWN = 40
_MEANINGS = {
    ExitCode.REFUSED: "the test does not fit into --within, or the nodes share no network",
    ExitCode.ABORTED: "an agent does not answer in time",
    ExitCode.NOT_FOUND: "no such node",
    ExitCode.WARNINGS: "a link is slow",
    ExitCode.FAILURES: "a link is dead",
}


@click.group("network", cls=CommandGroup)
def network_command() -> None:
    """Probe the network for faulty links, test bandwidth, disable NICs, and locate the plugins for NCCL.

    `cw-snapshot links JOB` shows the links that a running job uses.
    """


@command("test", *_MEANINGS, meanings=_MEANINGS)
@settings_options("cluster")
@click.option("--nodes", type=NodeNames(), help="The nodes to test; at least two.")
@click.option(
    "--nics", metavar="NAMES", default=NICS, help=f"The NICs to test, in NCCL's syntax (default: {NICS})."
)
@click.option(
    "--within",
    type=parse_seconds,
    metavar="DURATION",
    default="60s",
    help="The time limit for the test (default: 60s).",
)
@click.option(
    "--factor",
    metavar="N",
    default=2.0,
    help="Report links that are N times slower than the others (default: 2).",
)
def test_command(
    context: CommandContext, nodes: list[str] | None, nics: str, within: float, factor: float
) -> int:
    """Send traffic between all pairs of NICs, and report slow and dead links.

    The test needs only the agents. It saturates the links, so run it before a job starts.

    \b
    cw-snapshot network test --nodes n1,n2,n3
    """
    from cw_snapshot.coordinator.diagnostics.links.bandwidth import run_link_test

    if nodes is None or len(nodes) < 2:
        raise UsageError(what="a link test needs at least two nodes: give --nodes A,B")
    if not factor > 1:
        raise UsageError(what="--factor must be more than 1")
    report = run_link_test(context.cluster(), nodes, nics, within, factor, note)
    for message in merge_lines(report.notes):
        note(message)
    context.emit("links-test", report.to_json(), lambda: _print(report))
    return int(report.exit_code)


@command("plugin-path")
@settings_options()
@click.option("--profiler", is_flag=True, help="Print the profiler plugin's path, for NCCL_PROFILER_PLUGIN.")
@click.option(
    "--rccl", is_flag=True, help="Print the path of the copy that has the file name that RCCL expects."
)
def plugin_path_command(context: CommandContext, profiler: bool, rccl: bool) -> None:
    """Print the path of the net plugin, for NCCL_NET_PLUGIN.

    \b
    export NCCL_NET_PLUGIN=$(cw-snapshot network plugin-path)

    If your NCCL does not accept a path, add the plugin's folder to LD_LIBRARY_PATH and set
    NCCL_NET_PLUGIN=cwsnap. Containers find the plugin in the folder of cw-standby.
    """
    if profiler and rccl:
        raise UsageError(what="give one of --profiler and --rccl")
    if profiler:
        path = str(profiler_plugin())
    elif rccl:
        path = str(rccl_net_plugin())
    else:
        path = str(net_plugin())
    context.answer("links-plugin", {"path": path}, lambda: click.echo(path))


network_command.add_command(test_command)
network_command.add_command(probe_command)
network_command.add_command(audit_command)
network_command.add_command(disable_command)
network_command.add_command(enable_command)
network_command.add_command(plugin_path_command)


def _print(report: LinkTestReport) -> None:
    comparison = report.comparison
    rows = []
    for name, paths in comparison.paths.items():
        counts = len(comparison.networks[name]), len(paths), len(comparison.bad.intersection(paths))
        lowest = min(comparison.results[path].rate for path in paths)
        rows.append((name, *map(str, counts), rate_text(comparison.usual[name]), rate_text(lowest)))
    print_table(("NETWORK", "NICS", "PATHS", "BAD", "USUAL", "LOWEST"), rows)
    for fault in report.faults[:_MAX_FAULTS_SHOWN]:
        nics = truncate(", ".join(fault.nics), 200)
        click.echo(printable(f"{fault.state} {_PARTS[fault.kind]} {nics}: {fault.evidence}"))
    if len(report.faults) > _MAX_FAULTS_SHOWN:
        click.echo(f"and {len(report.faults) - _MAX_FAULTS_SHOWN} more; --json lists all")
    if not report.faults:
        click.echo("no link is worse than the others")
