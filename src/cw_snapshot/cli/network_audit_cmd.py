"""`cw-snapshot network audit`: check a cluster's machines and network before it is handed over."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

import click

from cw_snapshot.cli.base.command import CommandContext, command, note, settings_options
from cw_snapshot.cli.base.nodes_option import NodeNames
from cw_snapshot.cli.base.parameters import parse_seconds
from cw_snapshot.cli.network_probe_cmd import NICS, choose_dscp, dscp_option
from cw_snapshot.coordinator.host.signals import interruptible
from cw_snapshot.errors import ExitCode, UsageError

if TYPE_CHECKING:
    from cw_snapshot.coordinator.diagnostics.fabric.audit import NetworkAudit

_MEANINGS = {
    ExitCode.OK: "everything was checked, and is fine",
    ExitCode.REFUSED: (
        "the audit does not fit into --within, no chosen NICs are connected, or the --output file exists"
    ),
    ExitCode.NOT_FOUND: "no such node",
    ExitCode.WARNINGS: "there are warnings, or something could not be checked",
    ExitCode.FAILURES: "a check has failed, for example because of a faulty link or a silent agent",
}


@command("audit", *(code for code in _MEANINGS if code is not ExitCode.OK), meanings=_MEANINGS)
@settings_options("repository", "cluster")
@click.option("--nodes", type=NodeNames(), help="The nodes to audit (default: all nodes of the cluster).")
@click.option(
    "--nics", metavar="NAMES", default=NICS, help=f"The NICs to test, in NCCL's syntax (default: {NICS})."
)
@dscp_option
@click.option(
    "--within",
    type=parse_seconds,
    metavar="DURATION",
    default="5m",
    help="The time limit for the audit (default: 5m).",
)
@click.option("--output", metavar="PAGE", help="Also write the report as a web page, to this file or folder.")
@click.option("--force", is_flag=True, help="Replace the page if it exists.")
def audit_command(
    context: CommandContext,
    nodes: list[str] | None,
    nics: str,
    dscp: int | None,
    within: float,
    output: str | None,
    force: bool,
) -> int:
    """Check a cluster's machines and network before it is handed over, and write one report.

    The audit runs the checks of `doctor` on every node, and compares the MTU, speed, driver and firmware of
    the NICs. Then it probes the idle network, and tests the bandwidth between all pairs of NICs while the
    probes continue. The bandwidth test saturates the links, so no job should be running.

    \b
    cw-snapshot network audit --nics eth --output audit.html
    """
    started_at = time.monotonic()
    from cw_snapshot.cli.doctor_cmd import exit_code
    from cw_snapshot.cli.status_page.audit_page import render
    from cw_snapshot.cli.status_page_cmd import page_file
    from cw_snapshot.coordinator.admin.status.report_bundle import write_private
    from cw_snapshot.coordinator.diagnostics.fabric.audit import NetworkAuditor

    cluster_nodes = list(context.cluster().nodes)
    chosen_nodes = nodes or cluster_nodes
    if len(chosen_nodes) < 2:
        raise UsageError(what="an audit needs at least two nodes; `cw-snapshot doctor` checks a single node")
    page = page_file(output, "cw-snapshot-audit.html", force=force)
    with interruptible():
        audit = NetworkAuditor(
            context.settings, chosen_nodes, nics, choose_dscp(dscp), started_at, within, note
        ).run()
    code = exit_code(audit.all_findings)
    if not context.json:  # first, so that a page that can't be written does not cost the report
        _print(audit)
    if page:
        write_private(render(audit), page, force=force)
        note(f"the page is {page}; only root can read it")
    document = audit.to_json() | {"page": page and str(page), "exit_code": int(code)}
    # The text was printed above, so this prints only with --json.
    context.emit("network-audit", document, lambda: None)
    return int(code)


def _print(audit: NetworkAudit) -> None:
    from cw_snapshot.cli.doctor_cmd import print_parts
    from cw_snapshot.cli.status_page.audit_page import TITLES, headline

    print_parts(audit.findings, TITLES)
    click.echo(
        f"{headline(audit)}: {len(audit.nodes):,} nodes, {len(audit.nics):,} NICs, {audit.seconds:.0f} s"
    )
