"""`cw-snapshot cluster export`: copy the records of the cluster's store to this machine."""

from __future__ import annotations

import click

from cw_snapshot.cli.base.command import CommandContext, command, heavy_imports, note, settings_options
from cw_snapshot.cli.cluster_import_cmd import MEANINGS, run_transfer
from cw_snapshot.errors import ExitCode


@command("export", ExitCode.REFUSED, ExitCode.UNREACHABLE, meanings=MEANINGS)
@settings_options("cluster")
@click.option("--plan", is_flag=True, help="Only show what would be done.")
def export_command(context: CommandContext, plan: bool) -> int:
    """Copy the cluster store's records into this machine's state directory, to continue without a cluster
    store. The copy includes the records of jobs, their open migrations, the state and budgets of policies,
    and drained nodes.

    Stop the policy runners first, and remove `store` from the cluster file afterwards. The cluster store and
    the jobs are not touched. The command can be repeated, and `cluster import` reverses it.

    \b
    cw-snapshot cluster export --plan
    """
    with heavy_imports():
        from cw_snapshot.coordinator.admin.import_export.transfer import export_records

    context.prepare_state_dir()
    status = run_transfer(context, "export", export_records(context.settings, plan_only=plan), plan=plan)
    if status == ExitCode.OK and not plan:
        note("now take `store` out of the cluster file, and run commands on this machine only")
    return status
