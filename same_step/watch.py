"""Notices when a region changes Python state, which a replay that skips the region would not do."""

from __future__ import annotations

import gc
import operator
import random
import sys
import sysconfig
import types
from collections import deque
from collections.abc import Iterator, Sequence
from typing import Any

import torch

from . import marks

_CONTAINERS = (dict, list, set, deque, types.CellType)
_MOST_ITEMS = 1000
_LIBRARIES = (*(sysconfig.get_path(name) for name in ("stdlib", "purelib")), __file__.rpartition("/")[0])
_END = (object(),)


def _is_users(module: Any) -> bool:
    path = vars(module).get("__file__") if isinstance(module, types.ModuleType) else None
    return isinstance(path, str) and path.startswith("/") and not path.startswith(_LIBRARIES)


def _children(value: Any) -> Iterator[tuple[Any, Any]]:
    if isinstance(value, dict):
        yield from ((key, item) for key, item in list(value.items()) if not str(key).startswith("__"))
    elif isinstance(value, (list, tuple, deque)):
        yield from enumerate(list(value))
    elif isinstance(value, types.CellType):
        yield from enumerate(gc.get_referents(value))
    elif isinstance(value, types.FunctionType) and _is_users(sys.modules.get(value.__module__)):
        yield from zip(value.__code__.co_freevars, value.__closure__ or ())


def find_state(modules: Sequence[Any]) -> dict[int, tuple[str, Any]]:
    """Return the mutable objects that the models and the user's globals lead to, with their paths, by id."""
    todo = deque((type(module).__name__, module) for module in modules)
    todo += ((name, vars(module)) for name, module in list(sys.modules.items()) if _is_users(module))
    seen, found = set(), {}
    while todo:
        path, value = todo.popleft()
        if id(value) in seen:
            continue
        seen.add(id(value))
        kind = type(value)
        if issubclass(kind, (torch.Tensor, torch.Generator, random.Random)) or _is_numpy_generator(kind):
            found[id(value)] = path, value
        elif issubclass(kind, torch.nn.Module) or _is_users(sys.modules.get(kind.__module__)):
            todo.append((path, getattr(value, "__dict__", None)))
        if issubclass(kind, (*_CONTAINERS, tuple, types.FunctionType)):
            if isinstance(value, (dict, list, set, deque, tuple)) and len(value) > _MOST_ITEMS:
                continue
            if isinstance(value, _CONTAINERS):
                found[id(value)] = path, value
            todo += ((f"{path}.{key}", item) for key, item in _children(value) if key != "_buffers")
    return found


def _is_numpy_generator(kind: type) -> bool:
    return kind.__name__ == "Generator" and kind.__module__.startswith("numpy.")


def _version(value: Any) -> Any:
    if isinstance(value, torch.Tensor):
        return None if marks.level_of(value) or value.is_inference() else value._version
    if isinstance(value, torch.Generator):
        return marks.checksum(value.get_state())
    return value.getstate() if isinstance(value, random.Random) else str(value.bit_generator.state)


class StateWatch:
    """Compares objects before and after a region. One call of `gc.get_referents` reads all containers."""

    def __init__(self, found: Sequence[tuple[str, Any]] = ()) -> None:
        self._paths = [path for path, value in found if isinstance(value, _CONTAINERS)]
        self._containers = [one for _, v in found if isinstance(v, _CONTAINERS) for one in (v, _END)]
        self._others = [(path, value) for path, value in found if not isinstance(value, _CONTAINERS)]

    def read(self) -> tuple[list[Any], list[Any]]:
        return gc.get_referents(*self._containers), [_version(value) for _, value in self._others]

    def changed_since(self, before: tuple[list[Any], list[Any]]) -> str:
        """Return the path of an object that has changed since `read` returned `before`, or ""."""
        items, versions = self.read()
        for (path, _), old, new in zip(self._others, before[1], versions):
            if old != new:
                return path
        if len(items) == len(before[0]) and all(map(operator.is_, items, before[0])):
            return ""
        first = next(at for at, (old, new) in enumerate(zip(before[0], items)) if old is not new)
        return self._paths[sum(item is _END[0] for item in items[:first])]
