"""The click type of options and arguments that are paths."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import click

from cw_snapshot._system.given_path import given_path


class GivenPath(click.Path):
    """A path parameter that expands a leading `~`, which a shell does not do in `--option=~/x`."""

    def __init__(self) -> None:
        super().__init__(path_type=Path)

    def convert(
        self, value: str | os.PathLike[str], param: click.Parameter | None, ctx: click.Context | None
    ) -> Any:
        try:
            return super().convert(given_path(value if isinstance(value, Path) else str(value)), param, ctx)
        except ValueError as error:
            self.fail(str(error), param, ctx)
