"""Finds the Python objects that the models and the user's globals lead to, for `watch.py` to compare.

An object's *path*, such as `Model.cache.0`, names it in messages. The "user's" code is all outside of the
standard library and installed packages.
"""

from __future__ import annotations

import functools
import gc
import itertools
import random
import sys
import sysconfig
import types
from collections import deque
from collections.abc import Container, Iterable, Iterator
from pathlib import Path
from typing import Any, Callable

import torch

from .open_files import OpenFile

SCALARS = frozenset((type(None), bool, int, float, str))
CONTAINERS = (dict, list, set, deque, types.CellType)
_MOST_ITEMS = 1000
_LIBRARIES = (
    *(f"{sysconfig.get_path(name)}/" for name in ("stdlib", "purelib")),
    f"{Path(torch.__file__).parent}/",  # it may be on PYTHONPATH
    f"{Path(__file__).parents[1]}/",
)
_OF_EVERY_MODULE = frozenset(vars(torch.nn.Module())) - {"training"}
"""The private attributes of a module, such as its dicts of hooks. Users name their data `training` too."""
ObjectsById = dict[int, tuple[str, Any]]
"""Objects with their paths, by id."""


def is_library(path: str) -> bool:
    return path.startswith((*_LIBRARIES, "<")) or "/site-packages/" in path or "/dist-packages/" in path


def _is_users_module(module: Any) -> bool:
    path = vars(module).get("__file__") if issubclass(type(module), types.ModuleType) else None
    if module is sys.modules["__main__"]:
        return True
    return isinstance(path, str) and path.startswith("/") and not is_library(path)


def _find_category(kind: type) -> str:
    """Return how objects of a class are watched; "" if they are not.

    value      compared by its version, state or bytes
    container  compared by the identity of its contents, and searched
    holder     only searched for what it leads to
    object     searched through its attributes
    """
    package = str(kind.__module__).partition(".")[0]
    if issubclass(kind, (torch.Tensor, torch.Generator, random.Random, itertools.count, OpenFile)):
        return "" if issubclass(kind, random.SystemRandom) else "value"
    if package == "numpy" and kind.__name__ in ("Generator", "RandomState", "ndarray"):
        return "value"
    if issubclass(kind, CONTAINERS):
        return "container"
    if issubclass(kind, (tuple, type, types.FunctionType, types.MethodType, functools.partial)):
        return "holder"
    if issubclass(kind, (torch.nn.Module, torch.optim.Optimizer, types.SimpleNamespace)):
        return "object"
    if package == "argparse" or _is_users_module(sys.modules.get(kind.__module__)):
        return "object"
    return ""


category_of: Callable[[type], str] = functools.lru_cache(4096)(_find_category)


def _attributes(value: Any, module_ids: Container[int]) -> Iterator[tuple[Any, Any]]:
    kind = type(value)
    yield from ((None, getattr(value, "__dict__", None)), (None, kind))
    if uses_slots(kind):
        yield from ((None, referent) for referent in gc.get_referents(value))
    # The buffers of a module that the hook does not know are not journaled, and so must be watched.
    if issubclass(kind, torch.nn.Module) and id(value) not in module_ids:
        yield from list(vars(value).get("_buffers", {}).items())


def _children(value: Any, module_ids: Container[int]) -> Iterator[tuple[Any, Any]]:
    """Yield what an object leads to. Under the key None is what belongs to the object itself."""
    kind = type(value)
    if category_of(kind) == "container" and _is_users_module(sys.modules.get(kind.__module__)):
        yield from ((None, getattr(value, "__dict__", None)), (None, kind))
    if issubclass(kind, dict):
        for key, member in list(dict.items(value)):
            if not is_hidden(key, member):
                yield ("<tensor>" if isinstance(key, torch.Tensor) else key), member
    elif issubclass(kind, (list, tuple, deque)):
        yield from enumerate(list(value))
    elif kind is types.CellType:
        yield from ((None, referent) for referent in gc.get_referents(value))
    elif kind is types.MethodType:
        yield from ((None, value.__self__), (None, value.__func__))
    elif kind is functools.partial:
        yield from ((None, value.func), (None, value.args), (None, value.keywords))
    elif kind is types.FunctionType:
        if _is_users_module(sys.modules.get(value.__module__)):
            yield from zip(value.__code__.co_freevars, value.__closure__ or ())
            yield "defaults", value.__defaults__
            yield "defaults", value.__kwdefaults__
            yield None, vars(value)
    elif issubclass(kind, type):
        if _is_users_module(sys.modules.get(value.__module__)):
            # `vars` of a class is a proxy, whose referent is the real dict.
            yield from ((None, part) for part in (*gc.get_referents(vars(value)), *value.__bases__))
    elif category_of(kind) == "object":
        yield from _attributes(value, module_ids)


def uses_slots(kind: type) -> bool:
    return any(vars(base).get("__slots__") for base in kind.__mro__)


def is_hidden(key: Any, member: Any) -> bool:
    """Tell whether an entry is Python's own, is journaled in another way, or is a module's unused part."""
    if type(key) is not str:
        return False
    if key.startswith("__") or key in ("_buffers", "_parameters"):
        return True
    return key in _OF_EVERY_MODULE and issubclass(type(member), (dict, set)) and not member


def find_state(
    roots: Iterable[tuple[str, Any]], modules: Container[int], seen: Container[int] = ()
) -> ObjectsById:
    """Return the objects that the roots lead to, except those in `seen`. `modules` are the journaled ones."""
    todo = deque(roots)
    objects: ObjectsById = {}
    while todo:
        path, value = todo.popleft()
        if not category_of(type(value)):
            continue
        if id(value) in objects or id(value) in seen:
            continue
        objects[id(value)] = path, value
        if is_large(value):  # only its length is watched
            continue
        for key, child in _children(value, modules):
            if type(child) not in SCALARS:
                child_path = path if key is None else f"{path}.{key}"
                todo.append((child_path, child))
    return objects


def users_globals() -> list[tuple[str, Any]]:
    return [(name, vars(module)) for name, module in list(sys.modules.items()) if _is_users_module(module)]


def is_users_object(value: Any) -> bool:
    kind = type(value)
    is_of_users_class = category_of(kind) == "object" and _is_users_module(sys.modules.get(kind.__module__))
    return is_of_users_class and hasattr(value, "__dict__")


def is_large(value: Any) -> bool:
    return issubclass(type(value), (dict, list, set, deque, tuple)) and len(value) > _MOST_ITEMS
