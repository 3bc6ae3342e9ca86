"""`cw-snapshot doctor`: check this machine and its cluster."""

from __future__ import annotations

import os
import socket
from collections.abc import Mapping
from contextlib import suppress

import click

from cw_snapshot.cli.base.command import CommandContext, command, settings_options
from cw_snapshot.cli.base.tables import printable
from cw_snapshot.coordinator.node.phases.cleanup import Leftover, find_leftovers
from cw_snapshot.errors import ExitCode
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.process.guard import JobHarmedError

_MARK = {Severity.OK: "ok  ", Severity.WARNING: "warn", Severity.REFUSAL: "FAIL"}


def as_finding(leftover: Leftover, removed: bool) -> Finding:
    if removed:
        return Finding("leftover", Severity.OK, f"removed: {leftover.what}", leftover.evidence)
    fix = "`cw-snapshot doctor --fix` removes this leftover"
    return Finding("leftover", Severity.WARNING, leftover.what, leftover.evidence, fix)


def exit_code(findings: list[Finding]) -> ExitCode:
    worst = max(finding.severity for finding in findings)
    return {
        Severity.OK: ExitCode.OK,
        Severity.WARNING: ExitCode.WARNINGS,
        Severity.REFUSAL: ExitCode.FAILURES,
    }[worst]


def _agent_for_users() -> Finding | None:
    """Return a finding that names the agent which runs ordinary users' commands, if one listens."""
    from cw_snapshot.cli.base.user_client import find_socket

    path = find_socket()
    if path:
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as agent:
            agent.setblocking(False)
            path_fd = os.open(path, os.O_PATH)  # the path may be too long for a socket's address
            agent.connect(f"/proc/self/fd/{path_fd}")
            what = f"the agent at {path} runs your commands; only root can check criu, kernel and repository"
            return Finding("root", Severity.OK, what)
    return None


def print_findings(findings: list[Finding]) -> None:
    for finding in findings:
        click.echo(f"{_MARK[finding.severity]}  {printable(finding.what)}")
        if finding.severity is not Severity.OK:
            if finding.evidence:
                click.echo(f"        {printable(finding.evidence)}")
            if finding.fix:
                click.echo(f"        fix: {finding.fix}")


def print_parts(parts: Mapping[str, list[Finding]], titles: Mapping[str, str]) -> None:
    """Print each part's findings under its title."""
    for part, findings in parts.items():
        click.echo(titles[part])
        print_findings(findings)
        click.echo()


@command("doctor", ExitCode.WARNINGS, ExitCode.FAILURES)
@settings_options("repository", "cluster")
@click.option(
    "--fix", is_flag=True, help="Clean up after dead operations, and send leases to witnesses that lack them."
)
def doctor_command(context: CommandContext, fix: bool) -> int:
    """Check this machine, the configured repository and cluster, and find leftovers of dead operations.

    doctor tests the storage of the repository by writing a small object and deleting it again.

    For each node of the cluster, doctor checks the name, certificate, version and clock, and the ports to
    other nodes. It also checks that all nodes reach the same repository, and that enough witnesses renew each
    job's lease. It recommends a size for the node caches.

    Under Slurm, doctor reports which Slurm settings reduce the protection of unchanged jobs, which protection
    is lost, and what each fix changes for other jobs.

    In Kubernetes, doctor creates a pod as a dry run in each protected namespace, to see that it is wrapped
    and admitted.

    On a node with GPUs, doctor reports the GPUs, the driver, the RDMA devices and the stored verdict of
    `gpu-check`.

    Without root, doctor runs the checks that need no root, and says whether an agent serves ordinary users.

    \b
    cw-snapshot doctor
    cw-snapshot doctor --fix
    """
    from cw_snapshot.coordinator.diagnostics.cache_advice import cache_findings
    from cw_snapshot.coordinator.diagnostics.repository_size import outgrown_findings
    from cw_snapshot.coordinator.diagnostics.settings_checks import (
        check_cluster,
        check_job_leases,
        check_repository,
    )
    from cw_snapshot.coordinator.diagnostics.slurm_settings import slurm_findings
    from cw_snapshot.coordinator.diagnostics.store_contract import check_store_contract
    from cw_snapshot.coordinator.kubernetes.dry_run import wrapped_pod_findings
    from cw_snapshot.coordinator.node.gpu import doctor as gpu_doctor
    from cw_snapshot.snapshot.preflight.machine.machine_checks import all_checks

    findings = [*all_checks(), *gpu_doctor.findings(context.settings)]
    agent_finding = _agent_for_users() if os.geteuid() != 0 else None
    if agent_finding:
        # The agent runs this user's commands with root's settings, so only root can check those.
        findings = [agent_finding if finding.code == "root" else finding for finding in findings]
    else:
        findings += [check_repository(context.settings), *check_cluster(context.settings)]
        findings += cache_findings(context.settings)
        findings += slurm_findings(context.settings)
        findings += wrapped_pod_findings(context.settings)
        findings += outgrown_findings(context.settings)
        findings += check_store_contract(context.settings)
        findings += check_job_leases(context.settings, fix=fix)

    if os.geteuid() == 0:
        for leftover in find_leftovers():
            try:
                if fix:
                    leftover.remove()
                findings.append(as_finding(leftover, fix))
            except JobHarmedError as error:  # still recover the others
                evidence = "; ".join([leftover.evidence, *error.evidence])
                findings.append(Finding("harmed", Severity.REFUSAL, error.message, evidence, error.fix))
    code = exit_code(findings)
    document = {"findings": [finding.to_json() for finding in findings], "exit_code": int(code)}
    context.emit("doctor", document, lambda: print_findings(findings))
    return int(code)
