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
        if value != [] and "[" not in text and not all(part.strip() for part in text.split(",")):
            self.fail(f"{value!r} has an empty name; write A,B", param, ctx)
        duplicates = [name for name, count in Counter(names).items() if count > 1]
        if duplicates:
            self.fail(f"{nodes_text(duplicates)} is named twice", param, ctx)
        return names


def all_nodes(ctx: click.Context, param: click.Parameter, values: tuple[str, ...]) -> tuple[str, ...]:
    """Return each node that the uses of a repeatable option name, once. This is the option's callback."""
    return tuple(dict.fromkeys(name for value in values for name in NodeNames().convert(value, param, ctx)))
