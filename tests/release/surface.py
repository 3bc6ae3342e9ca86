"""Prints what the cw-snapshot of this interpreter offers, as JSON: for each part, the facts about each name.

It searches the whole package, so modules may move. What offers more only gains facts.
"""

from __future__ import annotations

import ast
import dataclasses
import enum
import importlib
import inspect
import json
import pkgutil
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

import click

import cw_snapshot
from cw_snapshot.cli.main import main
from cw_snapshot.errors import CwError
from cw_snapshot.snapshot.native import native_dir

_INSIDE_A_TRAINING = ("same_step", "tensors", "torch")
"""These need torch. `training.py` lists their API."""
_INTERNAL = {"from_json", "in_cluster", "local", "log_begin", "node_facts", "node_times", "paused_at"}
_INTERNAL |= {"phase_ends", "warn"}
"""Members of public classes that docs/reference/python.md does not promise."""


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
    facts += [f"exits with {int(code)}" for code in getattr(command, "hidden_codes", ())]
    yield context.command_path, sorted(facts)
    if isinstance(command, click.Group):
        for name in command.list_commands(context):
            yield from commands(click.Context(command.get_command(context, name), context, name))


def modules() -> Iterator[ModuleType]:
    for part in pkgutil.iter_modules(cw_snapshot.__path__):
        if part.name in _INSIDE_A_TRAINING:
            continue
        yield (package := importlib.import_module(f"cw_snapshot.{part.name}"))
        for module in pkgutil.walk_packages(getattr(package, "__path__", ()), f"{package.__name__}."):
            if not module.name.endswith("__main__"):
                yield importlib.import_module(module.name)


def errors(classes: set[Any]) -> dict[str, list[int]]:
    """The exit codes of each error code."""
    exits: dict[str, set[int]] = {}
    for found in classes:
        # RemoteError relays the code of another error.
        if issubclass(found, CwError) and not found.__name__.startswith(("_", "RemoteError")):
            exits.setdefault(found.__new__(found).code, set()).add(int(found.exit_code))
    return {code: sorted(numbers) for code, numbers in exits.items()}


def finding_codes(source: str) -> Iterator[str]:
    """The first arguments of `Finding`, and of the module's functions that begin with a `code`."""
    if "Finding" in source:
        makers = {"Finding", "refusal", *re.findall(r"def (\w+)\(\s*code: str", source)}
        for node in ast.walk(ast.parse(source)):
            match node:
                case ast.Call(ast.Name(name), [ast.Constant(str(code)), *_]) if name in makers:
                    yield code


def settings(classes: set[Any]) -> Iterator[str]:
    for found in classes:
        if found.__name__ == "Settings" and hasattr(found, "state_dir"):
            for field in dataclasses.fields(found):
                yield field.name
                if field.default is not dataclasses.MISSING:
                    yield f"{field.name} defaults to {field.default}"


def schema_facts(schema: Any, path: str, definitions: Any) -> Iterator[str]:
    """What a file of this JSON schema may rely on."""
    if "$ref" in schema:
        yield from schema_facts(definitions[schema["$ref"].rpartition("/")[2]], path, definitions)
    for inner in schema.get("anyOf", ()):
        yield from schema_facts(inner, path, definitions)
    for name, inner in schema.get("properties", {}).items():
        yield from schema_facts(inner, f"{path}.{name}", definitions)
        if name not in schema.get("required", ()):
            yield f"{path}.{name} is optional"
    if "items" in schema:
        yield from schema_facts(schema["items"], f"{path}[]", definitions)
    kinds = schema.get("type", [])
    for accepted in (*([kinds] if isinstance(kinds, str) else kinds), *schema.get("enum", ())):
        yield f"{path} accepts {accepted}"
    if schema.get("default") is not None:
        yield f"{path} defaults to {schema['default']}"


def policy_file(classes: set[Any]) -> Iterator[str]:
    for found in classes:
        if found.__name__ == "PolicyDocument":
            schema = found.model_json_schema()
            # A policy has all fields of `defaults`.
            del schema["properties"]["defaults"]["$ref"]
            yield from schema_facts(schema, "", schema["$defs"])


def api_facts(public: Any) -> Iterator[str]:
    if inspect.isfunction(public):
        for position, given in enumerate(inspect.signature(public).parameters.values(), 1):
            yield "takes settings" if given.kind is given.VAR_KEYWORD else f"takes {given.name}"
            if given.kind is given.POSITIONAL_OR_KEYWORD:
                yield f"argument {position} is {given.name}"
            if given.default is not given.empty:
                yield f"{given.name} defaults to {given.default!r}"
    elif issubclass(public, enum.Enum):
        yield from (f"{member.name} is {member.value}" for member in public)
    else:
        yield from (f"is a {base.__name__}" for base in public.__mro__ if base in (CwError, Exception, dict))
        names = {*getattr(public, "__annotations__", ()), *vars(public)} - _INTERNAL
        names |= set(vars(public())) if public is CwError else set()
        yield from (f"has {name}" for name in names if not name.startswith("_"))


def plugins() -> dict[str, list[str]]:
    """The versions of NCCL's interfaces that each plugin exports."""
    found = {}
    for path in native_dir().glob("lib?ccl-*.so"):
        symbols = subprocess.check_output(["nm", "--dynamic", "--defined-only", path], text=True)
        found[path.name] = sorted(re.findall(r"\bnccl\w+_v\d+\b", symbols))
    return found


def surface() -> dict[str, Any]:
    found = list(modules())
    classes = {member for module in found for member in vars(module).values() if isinstance(member, type)}
    sources = {module.__name__: Path(module.__file__ or "").read_text() for module in found}
    return {
        "commands": dict(commands(click.Context(main, info_name="cw-snapshot", **main.context_settings))),
        "errors": errors(classes),
        "findings": sorted({code for source in sources.values() for code in finding_codes(source)}),
        "settings": sorted(settings(classes)),
        "policy-file": sorted(set(policy_file(classes))),
        "api": {name: sorted(api_facts(getattr(cw_snapshot, name))) for name in cw_snapshot.__all__},
        "native": sorted(path.name for path in native_dir().iterdir()),
        "plugins": plugins(),
        "words": sorted(set(re.findall(r'"([a-z][a-z0-9-]*)"', "".join(sources.values())))),
    }


if __name__ == "__main__":
    print(json.dumps(surface()))
