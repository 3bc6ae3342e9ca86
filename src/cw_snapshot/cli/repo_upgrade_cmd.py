"""`cw-snapshot repo upgrade`: make a repository large, in place."""

from __future__ import annotations

import click

from cw_snapshot.cli.base.command import CommandContext, command, settings_options
from cw_snapshot.coordinator.records import audit
from cw_snapshot.errors import ExitCode


@command("upgrade", ExitCode.NOT_FOUND, ExitCode.INTEGRITY, ExitCode.UNREACHABLE)
@settings_options("repository")
def upgrade_command(context: CommandContext) -> None:
    """Convert the repository to a large repository, like those that `repo init --large` creates. This copies
    no data, and can't be undone.

    Upgrade cw-snapshot on all machines first (docs/guides/upgrading.md). The next snapshot of each job
    stores all its data again. The command is safe to interrupt, to repeat, and to run during snapshots and
    prunes.

    \b
    cw-snapshot repo upgrade
    """
    from cw_snapshot.storage.maintenance.large.upgrade import upgrade

    repository = context.repository()
    with audit.on_repository(context.settings, "upgrade", repository):
        upgraded = upgrade(repository)
    text = f"{repository.backend.location} is {'now' if upgraded else 'already'} a large repository"
    if upgraded:
        text += "\nNext: restart the trainings that save checkpoints there, and run `cw-snapshot repo prune`."
    context.emit("repo-upgrade", {"upgraded": upgraded}, lambda: click.echo(text))
