"""`cw-snapshot report`: bundle what a bug report about an operation needs."""

from __future__ import annotations

import sys

import click

from cw_snapshot.cli.command import Context, absolute, command, note, settings_options
from cw_snapshot.cli.tables import size_text
from cw_snapshot.coordinator.inspect.report_bundle import ReportExistsError, make_report, write_report
from cw_snapshot.coordinator.records.operation_records import find_operation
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
@click.argument("operation", metavar="OP")
def report_command(context: Context, output: str | None, force: bool, operation: str) -> None:
    """Bundle the diagnostics of a take or restore for a bug report: cw-snapshot-report-OP.tar.gz.

    OP is an operation id, a unique prefix of one, `latest`, or `latest:JOB`. The operation may have
    succeeded, failed or died, or may still be running. Values that look secret are hidden. Both stderr and
    the bundle's README.txt list the contents and how much was hidden. Nothing is sent anywhere.
    """
    context.store()
    if output == "-" and context.json:
        raise UsageError(what="--output - and --json both need stdout; give only one")
    folder = find_operation(context.settings.state_dir, operation)
    target = absolute(output or ".")
    if target.is_dir():
        target /= f"cw-snapshot-report-{folder.name}.tar.gz"
    if output != "-" and target.exists() and not force:
        raise ReportExistsError(path=target)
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
