"""`cw-snapshot status-page`: write the status page of all jobs."""

from __future__ import annotations

import sys
from dataclasses import asdict
from datetime import timedelta
from pathlib import Path

import click

from cw_snapshot.cli.base.command import CommandContext, absolute, command, settings_options, warn
from cw_snapshot.cli.base.tables import size_text
from cw_snapshot.coordinator.config.settings import parse_duration
from cw_snapshot.errors import ExitCode, UsageError


@command("status-page", ExitCode.REFUSED, meanings={ExitCode.REFUSED: "the file exists; nothing was written"})
@settings_options("repository", "cluster")
@click.option("--output", metavar="FILE|-", help="File, folder, or - for stdout (default: this folder).")
@click.option("--force", is_flag=True, help="Replace the file if it exists.")
@click.option(
    "--timeout",
    metavar="DURATION",
    help="Wait this long for the nodes, and for the repository (default: 30s).",
)
def status_page_command(
    context: CommandContext, output: str | None, force: bool, timeout: str | None
) -> None:
    """Write the status page of all jobs: cw-snapshot-report.html.

    The page is `cluster status` for a browser, and adds each job's history.

    The page first shows which jobs are down, what they are waiting for, and a command to fix the problem.
    Next come the nodes, the spares and the cluster store. Then it shows which jobs are at risk, what a
    failure would cost now, running operations, and each job's snapshots and failures. It ends with the newest
    checkpoint or version of weights under each name. After `network probe --always`, the page also draws the
    network, with its faulty link.

    The page and stderr list anything that could not be read; the exit status is still 0. `policy run --page`
    serves the same page.
    """
    from cw_snapshot.cli.status_page.page import render
    from cw_snapshot.coordinator.admin.status.overview import read_overview
    from cw_snapshot.coordinator.admin.status.report_bundle import write_private
    from cw_snapshot.coordinator.admin.status.risk import RiskLevel

    context.prepare_state_dir()
    if output == "-" and context.json:
        raise UsageError(what="--output - and --json both need stdout; give only one")
    limit = parse_timeout(timeout)
    target = output_file(output, "cw-snapshot-report.html", force=force)
    overview = read_overview(context.settings, limit)
    for problem in overview.unread:
        warn(problem)
    if target is None:
        sys.stdout.buffer.write(render(overview))
        return
    size = write_private(render(overview), target, force=force)
    at_risk = [risk.job.id for risk in overview.jobs if risk.level is RiskLevel.RISK]
    context.emit(
        "report-html",
        {"path": str(target), "bytes": size, "at_risk": at_risk, "unread": overview.unread}
        | {"down": [asdict(outage) for outage in overview.outages]},
        lambda: click.echo(f"{target}  [{size_text(size)}, readable only by root]"),
    )


def parse_timeout(timeout: str | None) -> timedelta:
    """Return the value of --timeout, or its default.

    :raises UsageError: the value is no duration.
    """
    try:
        return parse_duration(timeout or "30s")
    except ValueError as error:
        raise UsageError(what=f"--timeout: {error}") from error


def output_file(output: str | None, name: str, *, force: bool) -> Path | None:
    """Return the file that --output names, or None for stdout. In a folder, the file is called `name`.

    :raises ReportExistsError: the file exists, and `force` is off.
    """
    from cw_snapshot.coordinator.admin.status.report_bundle import ReportExistsError

    if output == "-":
        return None
    target = absolute(output or ".")
    if target.is_dir():
        target /= name
    if target.exists() and not force:
        raise ReportExistsError(path=target)
    return target


def page_file(output: str | None, name: str, *, force: bool) -> Path | None:
    """As :func:`output_file`, for a page that a long check writes at its end; None without --output.

    :raises UsageError: the page could not be written there.
    """
    if output is None:
        return None
    page = output_file(output, name, force=force)
    if not (page and page.parent.is_dir()):
        raise UsageError(what=f"--output must name a file in a folder that exists, not {output}")
    return page
