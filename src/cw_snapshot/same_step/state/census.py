"""A digest of a survivor's plain Python state, which must come about again at the same point of a replay.

A survivor that is rescued inside a region adds a census to its journal: the lengths of the lists, sets and
deques that its models and the user's globals lead to, and the flags, integers and strings in its models. The
replay takes the same census when it enters that region, and is refused if an entry that both have differs.
This finds state that skipped regions have changed unnoticed.

The terms are defined in `same_step/__init__.py`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Container, Sequence
from typing import Any

from .objects import find_state, users_globals


def take_census(modules: Sequence[Any], module_ids: Container[int]) -> dict[str, int | str]:
    """Return the lengths of containers, and the flags, integers and texts in models, by path.

    Floats, private attributes and the values of globals don't count: clocks, rates and ids are among them.
    """
    census: dict[str, int | str] = {}
    roots = [(f"{type(module).__name__}#{position}", module) for position, module in enumerate(modules)]
    in_models = find_state(roots, module_ids)
    in_globals = find_state(users_globals(), module_ids, in_models)
    for object_id, (path, holder) in {**in_globals, **in_models}.items():
        if type(holder) in (list, set, deque):
            census[f"len({path})"] = len(holder)
        if object_id in in_models and type(holder) in (dict, list):
            members = list(holder.items() if isinstance(holder, dict) else enumerate(holder))
            for key, member in members:
                if type(member) in (bool, int, str) and not str(key).startswith("_"):
                    census[f"{path}.{key}"] = member
    return census


def first_difference(first: dict[str, int | str], now: dict[str, int | str]) -> str:
    """Describe an entry that both have, with different values; "" if there is none."""
    for path, first_value in first.items():
        if now.get(path, first_value) != first_value:
            return f"{path} is {now[path]!r}, and was {first_value!r} in the first run"
    return ""
