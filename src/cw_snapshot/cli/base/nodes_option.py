"""The `--nodes A,B` option of commands that start work on cluster nodes."""

from __future__ import annotations

from collections import Counter
from typing import Any

import click


class NodeNames(click.ParamType[list[str]]):
    """The click type of a comma-separated list of node names without duplicates, with ranges as in Slurm.
    The order is kept."""

    name = "A,B"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> list[str]:
        names = value if isinstance(value, list) else [name.strip() for name in value.split(",")]
        if isinstance(value, str) and "[" in value:
            from cw_snapshot.coordinator.schedulers.host_lists import expand, split  # slow to import

            try:
                names = [name for pattern in split(value) for name in expand(pattern)]
            except ValueError as error:
                self.fail(f"{value!r} is not a list of nodes: {error}", param, ctx)
        if "" in names:
            self.fail(f"{value!r} has an empty name; write A,B", param, ctx)
        if twice := [name for name, count in Counter(names).items() if count > 1]:
            self.fail(f"{', '.join(twice)} is named twice", param, ctx)
        return names
