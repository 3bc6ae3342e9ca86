"""Pickles that name our classes and functions by the modules of 56b7c01c, so that its processes read them.

56b7c01c is the commit of release 0.2.0. Many modules have moved since; a *released* name is the one that a
module had there (`module_names.py`).
"""

from __future__ import annotations

import io
import pickle
import pkgutil
from types import FunctionType
from typing import Any

from cw_snapshot.legacy.module_names import present_name, released_name


class ReleasedPickler(pickle.Pickler):
    """Writes the released name of each class or function that has moved."""

    def reducer_override(self, obj: Any) -> Any:
        if not isinstance(obj, type | FunctionType):
            return NotImplemented
        module = released_name(obj.__module__)
        if module == obj.__module__:
            return NotImplemented
        # pickle writes no name that it can't import itself. So the reader gets a call that looks it up.
        return pkgutil.resolve_name, (f"{module}:{obj.__qualname__}",)


class ReleasedUnpickler(pickle.Unpickler):
    """Reads what a process of 56b7c01c, or a `ReleasedPickler`, has written."""

    def find_class(self, module: str, name: str) -> Any:
        if (module, name) == ("pkgutil", "resolve_name"):
            return lambda text: self.find_class(*text.split(":"))
        return super().find_class(present_name(module), name)


def dumps(value: object) -> bytes:
    """Pickle a value with the released names."""
    stream = io.BytesIO()
    ReleasedPickler(stream).dump(value)
    return stream.getvalue()
