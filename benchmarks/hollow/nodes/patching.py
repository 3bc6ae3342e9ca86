"""Puts stand-ins in the place of the product's functions and classes."""

from __future__ import annotations

import pkgutil
import sys
from collections.abc import Callable, Mapping
from typing import Any


def nothing(*_: object, **__: object) -> None:
    pass


def no_findings(*_: object, **__: object) -> list[Any]:
    return []


def product(path: str) -> Any:
    return pkgutil.resolve_name(f"cw_snapshot.{path}")


def returning(value: object) -> Callable[..., Any]:
    return lambda *_, **__: value


def rebind(stand_ins: Mapping[str, object]) -> None:
    """Replace each MODULE:NAME, also under the names by which other modules have imported it."""
    by_id = {id(product(path)): stand_in for path, stand_in in stand_ins.items()}
    for name, module in list(sys.modules.items()):
        if name.startswith("cw_snapshot."):
            names = vars(module)
            names.update({key: by_id[id(value)] for key, value in names.items() if id(value) in by_id})


def multiply(factor: float, *paths: str) -> None:
    """Multiply the constant at each MODULE:NAME."""
    for path in paths:
        module, _, name = path.partition(":")
        setattr(product(module), name, product(path) * factor)
