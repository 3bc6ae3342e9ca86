"""`cw-snapshot report`: bundle what a bug report about an operation needs, or write the status page."""

from __future__ import annotations

import sys
from pathlib import Path

import click

from cw_snapshot.cli.base.command import CommandContext, absolute, command, note, settings_options
from cw_snapshot.cli.base.tables import size_text
from cw_snapshot.coordinator.records import audit
from cw_snapshot.coordinator.records.operation_records import find_operation
from cw_snapshot.coordinator.settings import parse_duration
from cw_snapshot.errors import ExitCode, UsageError


@command(
    "report",
    ExitCode.REFUSED,
    ExitCode.NOT_FOUND,
    meanings={
        ExitCode.REFUSED: "the file exists; nothing was written",
        ExitCode.NOT_FOUND: "no such operation",
    },
)
@settings_options("repository")
@click.option("--output", metavar="FILE|-", help="File, folder, or - for stdout (default: this folder).")
@click.option("--force", is_flag=True, help="Replace the file if it exists.")
@click.option("--html", is_flag=True, help="Write the status page of all jobs instead; takes no OP.")
@click.option(
    "--timeout",
    metavar="DURATION",
    help="With --html: wait this long for the nodes, and for the store (30s).",
)
@click.argument("operation", metavar="OP", required=False)
def report_command(
    context: CommandContext,
    output: str | None,
    force: bool,
    html: bool,
    timeout: str | None,
    operation: str | None,
) -> None:
    """Bundle the diagnostics of a take or restore for a bug report: cw-snapshot-report-OP.tar.gz.

    OP is an operation id, a unique prefix of one, `latest`, or `latest:JOB`. The operation may have
    succeeded, failed or died, or may still be running. Values that look secret are hidden. Both stderr and
    the bundle's README.txt list the contents and how much was hidden. Nothing is sent anywhere.

    With --html, write cw-snapshot-report.html: which jobs are at risk, what a failure now would cost, running
    operations, and each job's snapshots and failures. The page and stderr name whatever could not be read;
    the exit status is still 0.
    """
    from cw_snapshot.coordinator.inspect.report_bundle import make_report, write_report

    if html and operation is not None:
        raise UsageError(what="--html shows all jobs and takes no OP; --output names the file")
    if not html and operation is None:
        raise click.UsageError("Missing argument 'OP'.", click.get_current_context())
    if not html and timeout is not None:
        raise UsageError(what="--timeout needs --html")
    context.store()
    if output == "-" and context.json:
        raise UsageError(what="--output - and --json both need stdout; give only one")
    if operation is None:
        _page(context, output, timeout or "30s", force=force)
        return
    folder = find_operation(context.settings.state_dir, operation)
    target = _target(output, f"cw-snapshot-report-{folder.name}.tar.gz", force=force)
    with audit.action(context.settings, "report", operation=folder.name, to="-" if output == "-" else target):
        bundle = make_report(folder, context.settings)
    note(bundle.members["README.txt"].rstrip())
    if output == "-":
        sys.stdout.buffer.write(bundle.archive())
        return
    size = write_report(bundle, target, force=force)
    document = {
        "path": str(target),
        "bytes": size,
        "operation": bundle.operation,
        "kind": bundle.kind,
        "job": bundle.job,
        "standing": bundle.standing,
        "members": list(bundle.members),
        "missing": bundle.missing,
        "redacted": bundle.redacted,
    }
    context.emit("report", document, lambda: click.echo(f"{target}  [{size_text(size)}, for root alone]"))


def _target(output: str | None, name: str, *, force: bool) -> Path:
    from cw_snapshot.coordinator.inspect.report_bundle import ReportExistsError

    target = absolute(output or ".")
    if target.is_dir():
        target /= name
    if output != "-" and target.exists() and not force:
        raise ReportExistsError(path=target)
    return target


def _page(context: CommandContext, output: str | None, timeout: str, *, force: bool) -> None:
    from cw_snapshot.cli.status_page.page import render
    from cw_snapshot.coordinator.inspect.overview import read_overview
    from cw_snapshot.coordinator.inspect.report_bundle import write_private
    from cw_snapshot.coordinator.inspect.risk import RiskLevel

    try:
        limit = parse_duration(timeout)
    except ValueError as error:
        raise UsageError(what=f"--timeout: {error}") from error
    target = None if output == "-" else _target(output, "cw-snapshot-report.html", force=force)
    found = read_overview(context.settings, limit)
    for problem in found.unread:
        note(f"warning: {problem}")
    if target is None:
        sys.stdout.buffer.write(render(found))
        return
    size = write_private(render(found), target, force=force)
    at_risk = [verdict.job.id for verdict in found.jobs if verdict.level is RiskLevel.RISK]
    context.emit(
        "report-html",
        {"path": str(target), "bytes": size, "at_risk": at_risk, "unread": found.unread},
        lambda: click.echo(f"{target}  [{size_text(size)}, for root alone]"),
    )
