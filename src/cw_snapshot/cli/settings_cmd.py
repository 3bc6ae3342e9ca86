"""`cw-snapshot settings`: print the settings in force, and where each comes from."""

from __future__ import annotations

import os
from dataclasses import fields
from datetime import timedelta

import click
from click.core import ParameterSource

from cw_snapshot.cli.base.command import CommandContext, command, settings_options
from cw_snapshot.cli.base.tables import print_table
from cw_snapshot.coordinator.config.settings import Settings, given_settings
from cw_snapshot.coordinator.host.redaction import Redactor


def _text(value: object) -> str | None:
    """Return a value as the configuration file would have it; None if the setting has no value."""
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, timedelta):
        return f"{value.total_seconds():.15g}s"
    if isinstance(value, tuple):
        return ",".join(value) or None
    return None if value is None else Redactor().text(str(value))


@command("settings")
@settings_options()
def settings_command(context: CommandContext) -> None:
    """Print the effective settings on this machine, and where each comes from.

    A flag overrides a CW_SNAPSHOT_* variable, and a variable overrides the configuration file. Sizes are in
    bytes. A running agent or policy runner keeps the settings with which it was started.

    \b
    cw-snapshot settings
    """
    has_flag = click.get_current_context().get_parameter_source("state_dir") is ParameterSource.COMMANDLINE
    flags = {"state_dir": context.settings.state_dir} if has_flag else {}
    sources = {
        name: source for name, (_, source) in given_settings(os.environ, flags, context.config).items()
    }
    settings = {
        field.name: {
            "value": _text(getattr(context.settings, field.name)),
            "source": sources.get(field.name, "default"),
        }
        for field in fields(Settings)
    }
    rows = [(name, setting["value"] or "-", setting["source"] or "") for name, setting in settings.items()]
    context.answer(
        "settings", {"settings": settings}, lambda: print_table(("SETTING", "VALUE", "FROM"), rows)
    )
