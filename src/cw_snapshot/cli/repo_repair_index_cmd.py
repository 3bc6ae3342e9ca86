"""`cw-snapshot repo repair-index`: rebuild the index from the pack footers."""

from __future__ import annotations

import click

from cw_snapshot.cli.base.command import CommandContext, command, settings_options
from cw_snapshot.coordinator.records import audit
from cw_snapshot.errors import ExitCode


@command("repair-index", ExitCode.NOT_FOUND, ExitCode.INTEGRITY, ExitCode.UNREACHABLE)
@settings_options("repository")
def repair_index_command(context: CommandContext) -> int:
    """Rebuild the repository's index of chunks from the packs, and delete the damaged parts of the index.

    The command is safe to interrupt, to repeat, and to run during a snapshot.

    \b
    cw-snapshot repo repair-index
    """
    from cw_snapshot.storage.maintenance.rebuild_index import rebuild_index

    repository = context.repository()
    with audit.on_repository(context.settings, "repair-index", repository):
        result = rebuild_index(repository)
    document = {
        "index": result.index,
        "packs": result.packs,
        "removed": list(result.removed),
        "problems": [str(problem) for problem in result.problems],
    }

    def text() -> None:
        click.echo(f"{result.packs} packs indexed, {len(result.removed)} damaged parts removed")
        for problem in result.problems:
            click.echo(str(problem))

    context.emit("repo-repair-index", document, text)
    return int(ExitCode.INTEGRITY) if result.problems else 0
