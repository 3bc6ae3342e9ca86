"""The `--nodes A,B` option of commands that start work on cluster nodes."""

from __future__ import annotations

from collections import Counter
from typing import Any

import click

from cw_snapshot.coordinator.schedulers.host_lists import nodes_text


class NodeNames(click.ParamType[list[str]]):
    """The click type of a list of node names without duplicates, with ranges as in Slurm. Commas and white
    space separate the names. The order is kept."""

    name = "A,B"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> list[str]:
        from cw_snapshot.coordinator.config.node_lists import parse  # help and completion don't need it

        text = ",".join(value) if isinstance(value, list) else value
        try:
            names = parse(text)
        except ValueError as error:
            self.fail(f"{value!r} is not a list of nodes: {error}", param, ctx)
        # An empty name is most likely a shell variable that is not set.
        has_ranges = "[" in text
        has_empty_name = value != [] and not all(part.strip() for part in text.split(","))
        if has_empty_name and not has_ranges:
            self.fail(f"{value!r} has an empty name; write A,B", param, ctx)
        duplicates = [name for name, count in Counter(names).items() if count > 1]
        if duplicates:
            self.fail(f"{nodes_text(duplicates)} is named twice", param, ctx)
        return names


def all_nodes(ctx: click.Context, param: click.Parameter, values: tuple[str, ...]) -> tuple[str, ...]:
    """Merge the node lists of a repeated option, and drop duplicates. This is the option's callback."""
    names: list[str] = []
    for node_list in values:
        names += NodeNames().convert(node_list, param, ctx)
    return tuple(dict.fromkeys(names))
