"""Prints the commands, errors and settings of the cw-snapshot that this interpreter has, as JSON.

It searches the whole package, so modules may move.
"""

from __future__ import annotations

import dataclasses
import importlib
import json
import pkgutil
import re
from collections.abc import Iterator
from typing import Any

import click

from cw_snapshot.cli.main import main
from cw_snapshot.errors import CwError


def parameter_facts(parameter: click.Parameter, names: list[str]) -> Iterator[str]:
    """What a command line may rely on. A parameter that accepts more only gains facts."""
    for name in names:
        yield f"{name} is a flag" if getattr(parameter, "is_flag", False) else f"{name} takes a value"
        if not parameter.required:
            yield f"{name} is optional"
        if parameter.multiple or parameter.nargs == -1:
            yield f"{name} repeats"
        if type(parameter.default) in (str, int, float) and parameter.default != "":
            yield f"{name} defaults to {parameter.default}"
        for choice in getattr(parameter.type, "choices", ()):
            yield f"{name} accepts {choice}"


def commands(context: click.Context) -> Iterator[tuple[str, list[str]]]:
    command, facts, position = context.command, [], 0
    for parameter in command.get_params(context):
        names = [*parameter.opts, *parameter.secondary_opts]
        if isinstance(parameter, click.Argument):
            position += 1
            names = [f"argument {position}"]
        facts += parameter_facts(parameter, names)
    statuses = command.get_help(context).partition("EXIT STATUS")[2]
    facts += [f"exits with {code}" for code in re.findall(r"^  (\d+) ", statuses, re.MULTILINE)]
    yield context.command_path, sorted(facts)
    if isinstance(command, click.Group):
        for name in command.list_commands(context):
            yield from commands(click.Context(command.get_command(context, name), context, name))


def classes() -> Iterator[Any]:
    for part in ("cli", "coordinator", "errors", "lab", "snapshot", "storage"):
        package = importlib.import_module(f"cw_snapshot.{part}")
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            if not module.name.endswith("__main__"):
                members = vars(importlib.import_module(module.name)).values()
                yield from [member for member in members if isinstance(member, type)]


def surface() -> dict[str, Any]:
    errors: dict[str, set[int]] = {}
    settings: list[str] = []
    for found in set(classes()):
        if issubclass(found, CwError) and not found.__name__.startswith("_"):
            try:
                code = found.__new__(found).code
            except AttributeError:  # it relays the code of another error
                continue
            errors.setdefault(code, set()).add(int(found.exit_code))
        elif found.__name__ == "Settings" and hasattr(found, "state_dir"):
            settings = [field.name for field in dataclasses.fields(found)]
    return {
        "commands": dict(commands(click.Context(main, info_name="cw-snapshot", **main.context_settings))),
        "errors": {code: sorted(exits) for code, exits in errors.items()},
        "settings": settings,
    }


if __name__ == "__main__":
    print(json.dumps(surface()))
