"""`cw-snapshot cluster plugin`: build the plugin that protects unchanged Slurm jobs."""

from __future__ import annotations

from pathlib import Path

import click

from cw_snapshot.cli.base.command import CommandContext, command, heavy_imports, settings_options
from cw_snapshot.cli.base.path_option import GivenPath
from cw_snapshot.errors import ExitCode


@command("plugin", ExitCode.REFUSED, meanings={ExitCode.REFUSED: "the plugin could not be compiled"})
@settings_options()
@click.argument("file", type=GivenPath())
def plugin_command(context: CommandContext, file: Path) -> None:
    """Build the plugin for this machine's Slurm as FILE, and print its line for plugstack.conf.

    The build needs a C compiler and the Slurm headers, and honors CC and CFLAGS. The nodes, and the machines
    on which users submit jobs, need FILE and the line. Rebuild the plugin for each major release of Slurm.

    \b
    cw-snapshot cluster plugin /shared/cw-snapshot.so >>/etc/slurm/plugstack.conf
    """
    with heavy_imports():
        from cw_snapshot.coordinator.admin.setup.slurm_plugin import build

    line = build(file, context.settings.state_dir)
    context.emit("cluster-plugin", {"file": str(file), "line": line}, lambda: click.echo(line))
