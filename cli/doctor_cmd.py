"""`cw-snapshot doctor`: check this machine."""

from __future__ import annotations

import os

import click

from cw_snapshot.cli.base.command import CommandContext, command, settings_options
from cw_snapshot.coordinator.node.operations.cleanup import Leftover, find_leftovers
from cw_snapshot.errors import ExitCode
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.guard import JobHarmedError

_MARK = {Severity.OK: "ok  ", Severity.WARNING: "warn", Severity.REFUSAL: "FAIL"}


def as_finding(leftover: Leftover, removed: bool) -> Finding:
    if removed:
        return Finding("leftover", Severity.OK, f"removed: {leftover.what}", leftover.evidence)
    fix = "`cw-snapshot doctor --fix` removes it"
    return Finding("leftover", Severity.WARNING, leftover.what, leftover.evidence, fix)


def exit_code(findings: list[Finding]) -> ExitCode:
    worst = max(f.severity for f in findings)
    return {
        Severity.OK: ExitCode.OK,
        Severity.WARNING: ExitCode.WARNINGS,
        Severity.REFUSAL: ExitCode.FAILURES,
    }[worst]


def _print(findings: list[Finding]) -> None:
    for finding in findings:
        click.echo(f"{_MARK[finding.severity]}  {finding.what}")
        if finding.severity is not Severity.OK:
            if finding.evidence:
                click.echo(f"        {finding.evidence}")
            if finding.fix:
                click.echo(f"        fix: {finding.fix}")


@command("doctor", ExitCode.WARNINGS, ExitCode.FAILURES)
@settings_options()
@click.option("--fix", is_flag=True, help="Clean up after takes and restores that died.")
def doctor_command(context: CommandContext, fix: bool) -> int:
    """Check that this machine can take and restore snapshots, and find leftovers of dead operations."""
    from cw_snapshot.snapshot.preflight.machine.machine_checks import all_checks

    findings = all_checks()
    if os.geteuid() == 0:
        if context.settings.cluster:
            from cw_snapshot.coordinator.diagnostics.restored_flows import check_flows

            findings += check_flows(context.settings.cluster)
        for leftover in find_leftovers():
            try:
                if fix:
                    leftover.remove()
                findings.append(as_finding(leftover, fix))
            except JobHarmedError as error:  # still recover the others
                evidence = "; ".join([leftover.evidence, *error.evidence])
                findings.append(Finding("harmed", Severity.REFUSAL, error.message, evidence, error.fix))
    code = exit_code(findings)
    document = {"findings": [f.to_json() for f in findings], "exit_code": int(code)}
    context.emit("doctor", document, lambda: _print(findings))
    return int(code)
