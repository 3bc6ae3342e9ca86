"""Kinds of options and arguments that keep former spellings working, and keep the help short."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import click

from cw_snapshot.coordinator.config.settings import parse_duration

Decorator = Callable[[Callable[..., Any]], Callable[..., Any]]


class SettingOption(click.Option):
    """An option that overrides a setting. The help lists these after the command's own options."""


class RenamedOption(click.Option):
    """An option with two names. The second is its former spelling, which works but is not in the help."""

    def get_help_record(self, ctx: click.Context) -> tuple[str, str] | None:
        record = super().get_help_record(ctx)
        if record is None:
            return None
        spellings, help_text = record
        former_spelling = self.opts[1]
        return spellings.replace(f", {former_spelling}", ""), help_text


class UsuallyRequired(click.Argument):
    """An argument that the help shows as required, although a deprecated, hidden form of the command may
    leave it out.
    """

    def get_usage_pieces(self, ctx: click.Context) -> list[str]:
        return [self.human_readable_name]


def renamed_option(name: str, parameter: str, *, formerly: str, **attributes: Any) -> Decorator:
    """Add the option `name`, also accepted as `formerly`, which the command receives as `parameter`."""
    return click.option(name, formerly, parameter, cls=RenamedOption, **attributes)


def plan_option(text: str) -> Decorator:
    """Add the flag --plan, alias --dry-run, with `text` as its help."""
    return click.option("--plan", "--dry-run", "plan", is_flag=True, help=text)


def parse_seconds(text: str) -> float:
    """Parse a duration of at most a day, and return it in seconds."""
    return parse_duration(text, timedelta(days=1)).total_seconds()
