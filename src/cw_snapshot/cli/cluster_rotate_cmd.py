"""`cw-snapshot cluster rotate`: replace a cluster's authority and all certificates, while jobs run."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path

import click

from cw_snapshot.cli.base.command import CommandContext, command, heavy_imports, settings_options
from cw_snapshot.cli.base.setup_options import (
    AUTHORITY_DAYS,
    CERTIFICATE_DAYS,
    DAYS,
    Step,
    command_line,
    copy_command,
    folder_option,
    report,
)
from cw_snapshot.errors import ExitCode, UsageError

_STEPS = {
    "begin": (
        "Created a new authority; ca.pem now has both the old and the new authority.",
        "ca.pem",
        "switch",
    ),
    "switch": (
        "Issued new keys and certificates from the new authority.",
        "coordinator.pem and .key",
        "finish",
    ),
    "finish": ("Removed the old authority from ca.pem.", "ca.pem", ""),
}
"""For each step: what it does, which files it changes for a coordinator, and the next step."""


@command(
    "rotate",
    ExitCode.REFUSED,
    ExitCode.NOT_FOUND,
    meanings={
        ExitCode.REFUSED: "it is too early for this step; nothing was changed",
        ExitCode.NOT_FOUND: "there is no certificate authority",
    },
)
@settings_options()
@folder_option
@click.option(
    "--days",
    type=DAYS,
    metavar="N",
    help="How many days the new authority (default: 3650) or the new certificates (default: 365) are valid.",
)
@click.option(
    "--force", is_flag=True, help="Don't check that all hosts have the files from the previous step."
)
@click.argument("step", type=click.Choice(list(_STEPS)), metavar="STEP")
def rotate_command(context: CommandContext, folder: Path, days: int | None, force: bool, step: str) -> None:
    """Replace the certificate authority and all keys and certificates, while jobs run.

    After each STEP, copy the files to the hosts as the output says. `switch` and `finish` refuse until every
    agent and etcd member in the cluster file has the files from the previous step.

    \b
    begin   create a new authority, and trust both
    switch  give every host a key and certificate from the new authority
    finish  stop trusting the old authority

    \b
    cw-snapshot cluster rotate begin
    """
    with heavy_imports():
        from cw_snapshot.coordinator.admin.setup import rotation
        from cw_snapshot.coordinator.admin.setup.folder import SetupFolder

    if days and step == "finish":
        raise UsageError(what="--days is for the steps `begin` and `switch`")
    setup = SetupFolder(folder)
    with setup.locked():
        if force:
            cluster_to_check = None
        elif setup.cluster_file.exists():
            cluster_to_check = setup.cluster_file
        else:
            cluster_to_check = context.settings.cluster or setup.cluster_file

        if step == "begin":
            rotation.begin(setup, timedelta(days=days or AUTHORITY_DAYS))
        elif step == "switch":
            rotation.switch(setup, timedelta(days=days or CERTIFICATE_DAYS), cluster_to_check)
        else:
            rotation.finish(setup, cluster_to_check)
    summary, changed_files, next_step = _STEPS[step]
    steps: list[Step] = [
        ("copy the nodes' files, which the agents reload by themselves", [copy_command(folder, "nodes")])
    ]
    if setup.etcd_members():
        what = "copy the etcd members' files, and restart one member after the other"
        steps.append((what, [copy_command(folder, "etcd")]))
    steps.append((f"copy {changed_files} to the other machines that run commands, if there are any", []))
    next_command = command_line(f"rotate {next_step}", folder) if next_step else "cw-snapshot doctor"
    steps.append(("go on" if next_step else "check the cluster", [next_command]))
    report(context, "cluster-rotate", {"folder": str(folder), "step": step}, summary, steps)
