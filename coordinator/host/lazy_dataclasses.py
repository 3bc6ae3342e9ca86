"""Compile the generated methods of our dataclasses when they are first called, not when a module is imported.

Python 3.11 and 3.12 compile up to six methods for each dataclass, one by one, which is a quarter of a
command's start. A command calls few of them. From 3.13 on Python compiles them together, and is left alone.
"""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Callable
from functools import cache
from typing import Any


def compile_methods_lazily() -> None:
    """Make the methods lazy in all dataclasses of cw-snapshot that are defined from now on.

    Libraries' dataclasses stay as they are. This replaces a private function of `dataclasses`, which is safe
    because Python 3.11 and 3.12 get only security fixes.
    """
    if sys.version_info >= (3, 13):
        return
    create = vars(dataclasses)["_create_fn"]

    def create_lazily(name: str, *source: Any, **scope: Any) -> Callable[..., Any]:
        compiled: Callable[[], Callable[..., Any]] = cache(lambda: create(name, *source, **scope))
        module_globals = scope.get("globals") or {}
        if not module_globals.get("__name__", "").startswith("cw_snapshot."):
            return compiled()

        def method(*args: Any, **kwargs: Any) -> Any:
            return compiled()(*args, **kwargs)

        method.__name__ = name
        return method

    vars(dataclasses)["_create_fn"] = create_lazily
