"""A digest of a survivor's plain Python state, which must come about again at the same point of a replay.

A survivor that is rescued inside a region adds a census to its journal: the lengths of the lists, sets and
deques that its models and the user's globals lead to, and the flags, integers and strings in its models. The
replay takes the same census when it enters that region, and is refused if an entry that both have differs.
This finds state that skipped regions have changed unnoticed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Container, Sequence
from typing import Any

from .watch import find_state, users_globals


def take_census(modules: Sequence[Any], module_ids: Container[int]) -> dict[str, Any]:
    """Return the lengths of containers, and the flags, integers and texts in models, by path.

    Floats, private attributes and the values of globals don't count: clocks, rates and ids are among them.
    """
    census: dict[str, Any] = {}
    own = find_state([(f"{type(one).__name__}#{at}", one) for at, one in enumerate(modules)], module_ids)
    for key, (path, value) in {**find_state(users_globals(), module_ids, own), **own}.items():
        if type(value) in (list, set, deque):
            census[f"len({path})"] = len(value)
        if key in own and type(value) in (dict, list):
            items = list(value.items() if isinstance(value, dict) else enumerate(value))
            plain = ((k, item) for k, item in items if type(item) in (bool, int, str))
            census.update((f"{path}.{k}", item) for k, item in plain if not str(k).startswith("_"))
    return census


def first_difference(first: dict[str, Any], now: dict[str, Any]) -> str:
    """Describe an entry that both have, with different values; "" if there is none."""
    for path, first_value in first.items():
        if now.get(path, first_value) != first_value:
            return f"{path} is {now[path]!r}, and was {first_value!r} in the first run"
    return ""
