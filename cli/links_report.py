"""What `links` prints of a verdict and of a link test."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from cw_snapshot.cli.base.tables import print_table, printable, truncate
from cw_snapshot.coordinator.diagnostics.link_faults import rate_text

if TYPE_CHECKING:
    from cw_snapshot.coordinator.diagnostics.link_test import LinkTestReport
    from cw_snapshot.coordinator.diagnostics.straggler_rules import Straggler

_PARTS = {"pair": "pair", "nic": "NIC", "switch": "switch side"}
_MOST_FAULTS = 40


def verdict_lines(verdict: Straggler) -> list[str]:
    who = {
        "rank": f"rank {verdict.rank}" + ("" if verdict.node == "-" else f" on {verdict.node}"),
        "node": f"node {verdict.node}",
        "link": f"link {verdict.link}",
        "none": "nobody",
        "unknown": "unknown",
    }[verdict.kind]
    return [printable(line) for line in (f"the job waits for: {who}", *(f"  {e}" for e in verdict.evidence))]


def print_test(report: LinkTestReport) -> None:
    found, rows = report.comparison, []
    for name, paths in found.paths.items():
        counts = len(found.networks[name]), len(paths), len(found.bad.intersection(paths))
        lowest = min(found.results[path].rate for path in paths)
        rows.append((name, *map(str, counts), rate_text(found.usual[name]), rate_text(lowest)))
    print_table(("NETWORK", "NICS", "PATHS", "BAD", "USUAL", "LOWEST"), rows)
    for fault in report.faults[:_MOST_FAULTS]:
        nics = truncate(", ".join(fault.nics), 200)
        click.echo(printable(f"{fault.state} {_PARTS[fault.kind]} {nics}: {fault.evidence}"))
    if len(report.faults) > _MOST_FAULTS:
        click.echo(f"and {len(report.faults) - _MOST_FAULTS} more; --json lists all")
    if not report.faults:
        click.echo("no link is worse than the others")
