"""Kinds of options that several commands share."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from typing import Any

import click

from cw_snapshot.coordinator.config.settings import parse_duration

Decorator = Callable[[Callable[..., Any]], Callable[..., Any]]


class SettingOption(click.Option):
    """An option that overrides a setting. The help lists these after the command's own options."""


def plan_option(text: str) -> Decorator:
    """Add the flag --plan, alias --dry-run, with `text` as its help."""
    return click.option("--plan", "--dry-run", "plan", is_flag=True, help=text)


def parse_seconds(text: str) -> float:
    """Parse a duration of at most a day, and return it in seconds."""
    return parse_duration(text, timedelta(days=1)).total_seconds()
