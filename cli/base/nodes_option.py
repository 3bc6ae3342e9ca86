"""The `--nodes A,B` option of commands that start work on cluster nodes."""

from __future__ import annotations

from typing import Any

import click


class NodeNames(click.ParamType[list[str]]):
    """The click type of a comma-separated list of node names without duplicates. The order is kept."""

    name = "A,B"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> list[str]:
        names = value if isinstance(value, list) else [name.strip() for name in value.split(",")]
        if "" in names:
            self.fail(f"{value!r} has an empty name; write A,B", param, ctx)
        if twice := [name for name in dict.fromkeys(names) if names.count(name) > 1]:
            self.fail(f"{', '.join(twice)} is named twice", param, ctx)
        return names
