"""`cw-snapshot cluster protection`: turn the protection of all unchanged jobs off or on."""

from __future__ import annotations

import click

from cw_snapshot.cli.base.command import CommandContext, command, note, settings_options, warn
from cw_snapshot.errors import ExitCode


@command("protection", ExitCode.UNREACHABLE)
@settings_options("cluster")
@click.argument("position", type=click.Choice(["off", "on"]), required=False, metavar="[off|on]")
def protection_command(context: CommandContext, position: str | None) -> None:
    """Turn the protection of all unchanged jobs off or on. Without an argument, show whether protection is
    on.

    While protection is off, unchanged jobs are not snapshotted, saved, migrated or resumed. Running jobs keep
    running. A job that is waiting to be restored, or is started again later, restarts from the beginning, as
    it would without cw-snapshot. Its snapshots are kept. Jobs that run cw-snapshot commands themselves keep
    their policies.

    This command needs the cluster store, but no policy runner. Jobs that start after `on` are protected
    again.

    \b
    cw-snapshot cluster protection off
    """
    from cw_snapshot.coordinator.admin.setup import switching
    from cw_snapshot.coordinator.records import audit
    from cw_snapshot.coordinator.schedulers.host_lists import compress

    context.prepare_state_dir()
    settings = context.settings
    not_told: list[str] = []
    if position:
        with audit.action(settings, "protection", options={"position": position}):
            if position == "off":
                not_told = switching.turn_off(settings, note)
            else:
                switching.turn_on(settings)
    word = position or ("off" if switching.is_off(settings) else "on")
    document = {"protection": word, "not_told": not_told}
    context.emit("cluster-protection", document, lambda: click.echo(f"protection is {word}"))
    if not_told:
        warn(
            f"the agents of {compress(not_told)} do not answer, so a requeued job may still wait there. Once "
            "they are back, a policy runner tells them, or you can repeat this command"
        )
