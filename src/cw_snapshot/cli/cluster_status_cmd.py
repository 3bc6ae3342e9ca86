"""`cw-snapshot cluster status`: show in the terminal what the status page shows."""

from __future__ import annotations

import sys
import time
from datetime import timedelta

import click

from cw_snapshot.cli.base.command import CommandContext, command, settings_options
from cw_snapshot.cli.base.streams import nobody_reads
from cw_snapshot.cli.status_page_cmd import parse_timeout
from cw_snapshot.errors import UsageError

_WATCH_PERIOD = timedelta(seconds=5)


@command("status")
@settings_options("repository", "cluster")
@click.option("--watch", "-w", is_flag=True, help="Refresh every 5 seconds until interrupted.")
@click.option(
    "--timeout", metavar="DURATION", help="Wait this long for the nodes, and for the repository (30s)."
)
def status_command(context: CommandContext, watch: bool, timeout: str | None) -> None:
    """Show a cluster's state: the nodes, the free spares, each job's work at risk, and what is down.

    For a job that is down, it says what the job waits for, and the command that helps. The output names
    whatever could not be read; the exit status is still 0.

    `status-page` writes the same as a web page, with each job's history. `ps` lists only jobs,
    `cluster nodes` only nodes, and `status` operations such as takes.
    """
    from cw_snapshot.cli.status_page.terminal import print_overview, to_json
    from cw_snapshot.coordinator.admin.status.overview import read_overview

    if watch and context.json:
        raise UsageError(what="--json is one document, and --watch has no end; give one of them")
    limit = parse_timeout(timeout)
    context.prepare_state_dir()
    while watch:
        overview = read_overview(context.settings, limit)
        click.clear()
        print_overview(overview)
        sys.stdout.flush()
        if nobody_reads():
            return
        time.sleep(_WATCH_PERIOD.total_seconds())
    overview = read_overview(context.settings, limit)
    context.answer("cluster-status", to_json(overview), lambda: print_overview(overview))
