"""`cw-snapshot cluster init`: create a cluster's certificate authority."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path

import click

from cw_snapshot.cli.base.command import CommandContext, command, heavy_imports, settings_options
from cw_snapshot.cli.base.setup_options import AUTHORITY_DAYS, DAYS, command_line, folder_option, report
from cw_snapshot.errors import ExitCode


@command(
    "init", ExitCode.REFUSED, meanings={ExitCode.REFUSED: "the folder already has a certificate authority"}
)
@settings_options()
@folder_option
@click.option(
    "--days",
    type=DAYS,
    default=AUTHORITY_DAYS,
    metavar="N",
    help="How many days the authority is valid (default: 3650).",
)
def init_command(context: CommandContext, folder: Path, days: int) -> None:
    """Create a cluster's certificate authority.

    This is the first of three commands that set up a cluster; `cluster issue` and `cluster write` follow. The
    authority's key grants root on every node, and stays on this machine.

    \b
    cw-snapshot cluster init
    """
    with heavy_imports():
        from cw_snapshot.coordinator.admin.setup.folder import SetupFolder

    expiry = SetupFolder(folder).init(timedelta(days=days)).certificate.not_valid_after_utc
    summary = f"Created the authority in {folder}/authority, valid until {expiry:%Y-%m-%d}."
    step = (
        "issue the nodes' certificates, by name or with --slurm",
        [command_line("issue 'gpu[001-128]'", folder)],
    )
    report(context, "cluster-init", {"folder": str(folder), "expires": expiry.isoformat()}, summary, [step])
