"""`cw-snapshot cluster import`: move this machine's records into the cluster store."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import asdict
from typing import TYPE_CHECKING

import click

from cw_snapshot.cli.base.command import CommandContext, command, heavy_imports, settings_options
from cw_snapshot.cli.base.tables import print_table
from cw_snapshot.coordinator.records import audit
from cw_snapshot.errors import ExitCode

if TYPE_CHECKING:
    from cw_snapshot.coordinator.admin.import_export.transfer import TransferResult

MEANINGS = {
    ExitCode.REFUSED: "some records failed, and the others were copied",
    ExitCode.UNREACHABLE: "the cluster store does not answer",
}


@command("import", ExitCode.REFUSED, ExitCode.UNREACHABLE, meanings=MEANINGS)
@settings_options("repository", "cluster")
@click.option("--plan", is_flag=True, help="Only show what would be done.")
def import_command(context: CommandContext, plan: bool) -> int:
    """Move this machine's records of jobs on cluster nodes into the cluster store, with their open
    migrations, the state and budgets of policies, drained nodes, and the list of nodes that always probe. Run
    this command on each machine that has started such jobs.

    If a job has two records, the record that the nodes confirm wins. A running job without a record gets a
    new record, built from the nodes and the job's newest snapshot. In this way, the command repairs a cluster
    store that was restored from a backup.

    Jobs are not touched. The command can be repeated.

    \b
    cw-snapshot cluster import --plan
    """
    with heavy_imports():
        from cw_snapshot.coordinator.admin.import_export.transfer import import_records

    context.prepare_state_dir()
    return run_transfer(context, "import", import_records(context.settings, plan_only=plan), plan=plan)


def run_transfer(context: CommandContext, name: str, steps: Iterable[TransferResult], *, plan: bool) -> int:
    """Carry out an import or export, print its steps, and return the exit status."""
    # `steps` is lazy: the work happens while it is turned into a list.
    if plan:
        finished_steps = list(steps)
    else:
        with audit.action(context.settings, f"cluster-{name}") as audit_line:
            finished_steps = list(steps)
            audit_line["failed"] = [step.name for step in finished_steps if step.action == "failed"]

    def text() -> None:
        if finished_steps:
            heads = ("KIND", "NAME", "WOULD BE" if plan else "RESULT", "")
            print_table(heads, [(step.kind, step.name, step.action, step.detail) for step in finished_steps])
        else:
            click.echo(f"nothing to {name}")

    context.emit(f"cluster-{name}", {"plan": plan, "steps": [asdict(step) for step in finished_steps]}, text)
    return ExitCode.REFUSED if any(step.action == "failed" for step in finished_steps) else ExitCode.OK
