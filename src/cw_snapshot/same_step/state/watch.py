"""Notices when a region changes Python state, which a replay that skips the region would not do."""

from __future__ import annotations

import bisect
import functools
import gc
import itertools
import operator
import random
import sys
import sysconfig
import types
from collections import deque
from collections.abc import Collection, Container, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, Callable, NamedTuple

import torch

from . import marks

SCALARS = frozenset((type(None), bool, int, float, str))
ABSENT = object()
_CONTAINERS = (dict, list, set, deque, types.CellType)
_MOST_ITEMS = 1000
_MOST_ARRAY_ITEMS = 4096
_LIBRARIES = (
    *(f"{sysconfig.get_path(name)}/" for name in ("stdlib", "purelib")),
    f"{Path(torch.__file__).parent}/",  # it may be on PYTHONPATH
    f"{Path(__file__).parents[1]}/",
)
_SEPARATOR = (object(),)
_OF_EVERY_MODULE = frozenset(vars(torch.nn.Module()))

Found = dict[int, tuple[str, Any]]
"""Objects with their paths, by id."""


def is_library(path: str) -> bool:
    return path.startswith((*_LIBRARIES, "<")) or "/site-packages/" in path or "/dist-packages/" in path


def _is_users_module(module: Any) -> bool:
    path = vars(module).get("__file__") if issubclass(type(module), types.ModuleType) else None
    if not isinstance(path, str):
        return module is sys.modules["__main__"]
    return module is sys.modules["__main__"] or (path.startswith("/") and not is_library(path))


def _find_category(kind: type) -> str:
    """Return how objects of a class are searched; "" if they are not."""
    package = str(kind.__module__).partition(".")[0]
    if issubclass(kind, (torch.Tensor, torch.Generator, random.Random, itertools.count)):
        return "" if issubclass(kind, random.SystemRandom) else "value"
    if package == "numpy" and kind.__name__ in ("Generator", "RandomState", "ndarray"):
        return "value"
    if issubclass(kind, _CONTAINERS):
        return "container"
    if issubclass(kind, (tuple, type, types.FunctionType, types.MethodType, functools.partial)):
        return "holder"
    plain = issubclass(kind, (torch.nn.Module, torch.optim.Optimizer, types.SimpleNamespace))
    return (
        "object"
        if plain or package == "argparse" or _is_users_module(sys.modules.get(kind.__module__))
        else ""
    )


_category: Callable[[type], str] = functools.lru_cache(4096)(_find_category)


def _attributes(value: Any, module_ids: Container[int]) -> Iterator[tuple[Any, Any]]:
    kind = type(value)
    yield from ((None, getattr(value, "__dict__", None)), (None, kind))
    if _has_slots(kind):
        yield from ((None, referent) for referent in gc.get_referents(value))
    if issubclass(kind, torch.nn.Module) and id(value) not in module_ids:  # so its buffers are not journaled
        yield from list(vars(value).get("_buffers", {}).items())


def _children(value: Any, module_ids: Container[int]) -> Iterator[tuple[Any, Any]]:
    """Yield what an object leads to. Under the key None is what belongs to the object itself."""
    kind = type(value)
    if _category(kind) == "container" and _is_users_module(sys.modules.get(kind.__module__)):
        yield from ((None, getattr(value, "__dict__", None)), (None, kind))
    if issubclass(kind, dict):
        items = ((key, member) for key, member in list(dict.items(value)) if not _is_hidden(key, member))
        yield from (("<tensor>" if isinstance(key, torch.Tensor) else key, member) for key, member in items)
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
            yield from (("defaults", value.__defaults__), (None, vars(value)))
    elif issubclass(kind, type):
        if _is_users_module(sys.modules.get(value.__module__)):
            yield from ((None, part) for part in (*gc.get_referents(vars(value)), *value.__bases__))
    elif _category(kind) == "object":
        yield from _attributes(value, module_ids)


def _has_slots(kind: type) -> bool:
    return any(vars(base).get("__slots__") for base in kind.__mro__)


def _is_hidden(key: Any, member: Any) -> bool:
    """Tell whether an entry is Python's own, is journaled in another way, or is a module's unused part."""
    return type(key) is str and (
        key.startswith("__") or key in ("_buffers", "_parameters") or (key in _OF_EVERY_MODULE and not member)
    )


def find_state(roots: Iterable[tuple[str, Any]], modules: Container[int], seen: Container[int] = ()) -> Found:
    """Return the objects that the roots lead to, except those in `seen`. `modules` are the journaled ones."""
    todo = deque(roots)
    found: Found = {}
    while todo:
        path, value = todo.popleft()
        if not _category(type(value)) or id(value) in found or id(value) in seen:
            continue
        found[id(value)] = path, value
        if not _is_large(value):
            children = (one for one in _children(value, modules) if type(one[1]) not in SCALARS)
            todo += ((path if key is None else f"{path}.{key}", member) for key, member in children)
    return found


def users_globals() -> list[tuple[str, Any]]:
    return [(name, vars(module)) for name, module in list(sys.modules.items()) if _is_users_module(module)]


def is_users_object(value: Any) -> bool:
    kind = type(value)
    users = _category(kind) == "object" and _is_users_module(sys.modules.get(kind.__module__))
    return users and hasattr(value, "__dict__")


def _is_large(value: Any) -> bool:
    return issubclass(type(value), (dict, list, set, deque, tuple)) and len(value) > _MOST_ITEMS


def _version(value: Any) -> Any:
    """Return something that changes with an object which is not read item by item."""
    if isinstance(value, torch.Tensor):
        if marks.role_of(value) or value.is_inference():
            return None
        # Writes through `.data` have no version.
        is_clean_scalar = (
            value.is_cpu and marks.is_plain(value) and 0 < value.numel() <= 1 and not marks.level_of(value)
        )
        return value._version, id(marks.storage_of(value)), is_clean_scalar and marks.checksum(value)
    if isinstance(value, torch.Generator):
        return marks.checksum(value.get_state())
    if isinstance(value, random.Random):
        return value.getstate()
    if isinstance(value, (dict, list, set, deque)):
        return len(value)
    if hasattr(value, "tobytes"):
        return value.flat[:_MOST_ARRAY_ITEMS].tobytes()
    if hasattr(value, "get_state"):
        return [part.tobytes() if hasattr(part, "tobytes") else part for part in value.get_state()]
    return str(value.bit_generator.state if hasattr(value, "bit_generator") else value)


class _WithAttribute:
    def __init__(self) -> None:
        self.value = _SEPARATOR


_HIDES_ATTRIBUTES = not gc.get_referents(vars(_probe := _WithAttribute()))
"""Early releases of Python 3.13 report no contents of an object's `__dict__`, but do of a copy."""


def _contents(containers: list[Any]) -> list[Any]:
    if _HIDES_ATTRIBUTES:
        containers = [container.copy() if type(container) is dict else container for container in containers]
    return gc.get_referents(*containers)


def _identical(old: Collection[Any], new: Collection[Any]) -> bool:
    return len(old) == len(new) and all(map(operator.is_, old, new))


class _Group:
    """Objects that are read together. One call of `gc.get_referents` reads all containers."""

    def __init__(self, found: Iterable[tuple[str, Any]]) -> None:
        self._paths: list[str] = []
        self._containers: list[Any] = []
        self._others: list[tuple[str, Any]] = []
        for path, value in found:
            sort = _category(type(value))
            if (sort == "container" and not _is_large(value)) or (
                sort == "object" and _has_slots(type(value))
            ):
                self._paths.append(path)
                self._containers += value, _SEPARATOR
            elif sort in ("container", "value") and not (torch.is_tensor(value) and marks.role_of(value)):
                self._others.append((path, value))

    def read(self) -> tuple[list[Any], list[Any]]:
        return _contents(self._containers), [_version(value) for _, value in self._others]

    def leading_to(self, path: str) -> list[tuple[str, Any]]:
        """Return the objects whose change would be reported by this path."""
        members = (*zip(self._paths, self._containers[::2]), *self._others)
        return [one for one in members if f"{path}.".startswith(f"{one[0]}.")]

    def changed_since(self, before: tuple[list[Any], list[Any]]) -> str:
        items, versions = self.read()
        if versions != before[1]:
            return next(one[0] for one, old, new in zip(self._others, before[1], versions) if old != new)
        if _identical(items, before[0]):
            return ""
        first = next(position for position, (old, new) in enumerate(zip(before[0], items)) if old is not new)
        position = sum(member is _SEPARATOR[0] for member in items[:first])
        container = self._containers[2 * position]
        pairs = list(container.items()) if isinstance(container, dict) else []
        keys = [key for key, member in pairs if member is items[first]]
        named = len(keys) == 1 and type(keys[0]) in SCALARS
        return f"{self._paths[position]}.{keys[0]}" if named else self._paths[position]


class WatchReading(NamedTuple):
    """The watched state before a region."""

    groups: list[tuple[_Group, Any]]
    attributes: list[dict[str, Any]]


class StateWatch:
    """Compares objects before and after a region.

    It holds only long-lived ones. Newer ones, which the user's own modules, objects and globals lead to, are
    searched before each region: to hold them would keep activations alive.
    """

    def __init__(self, modules: Sequence[Any] = (), found: Found | None = None) -> None:
        self.found = found or {}
        self._modules = {id(module) for module in modules}
        self._attributes = [vars(module) for module in modules]
        apart = set(map(id, self._attributes))
        self._group = _Group(one for key, one in self.found.items() if key not in apart)
        self._values = _Group(one for one in self.found.values() if _category(type(one[1])) == "value")
        owners = [(path, vars(value)) for path, value in self.found.values() if is_users_object(value)]
        self._owners = owners + users_globals() if found else []
        self._owned = {id(attributes) for _, attributes in self._owners}
        self._paths = [(self.found.get(id(one)) or (type(one).__name__,))[0] for one in modules]
        self._last_ids: list[int] = []

    def read(self, *, users_code: bool = True, callbacks: Sequence[tuple[str, Any]] = ()) -> WatchReading:
        """Without `users_code` only values are read: an array may share memory with the weights.

        :param callbacks: further code of the user's that the region calls, with names.
        """
        if not users_code:
            return WatchReading([(self._values, self._values.read())], [])
        found = self.found
        self._add_changed_modules()
        roots = [
            (f"{path}.{key}", member)
            for path, owner in self._owners
            for key, member in list(owner.items())
            if id(member) not in found and _category(type(member)) and not _is_hidden(key, member)
        ]
        newer_objects = _Group(find_state([*roots, *callbacks], self._modules, found).values())
        groups = [(group, group.read()) for group in (self._group, newer_objects)]
        return WatchReading(groups, list(map(dict.copy, self._attributes)))

    def _add_changed_modules(self) -> None:
        """From now on search a library's module too, if the glue has given it new attributes: a metric gets
        new lists at each `reset`.
        """
        ids = list(map(id, itertools.chain.from_iterable(map(dict.values, self._attributes))))
        last_ids = self._last_ids
        self._last_ids = ids
        if ids == last_ids or not self.found:
            return
        old_ids = set(last_ids)
        for path, attributes in zip(self._paths, self._attributes):
            if id(attributes) not in self._owned and any(
                type(member) in _CONTAINERS
                and id(member) not in old_ids
                and id(member) not in self.found
                and not _is_hidden(key, member)
                for key, member in attributes.items()
            ):
                self._owned.add(id(attributes))
                self._owners.append((path, attributes))

    def changed_since(self, before: WatchReading) -> str:
        """Return the path of an object that has changed, or "". The modules' attributes don't count."""
        return next(filter(None, (group.changed_since(reading) for group, reading in before.groups)), "")

    def test_for(self, before: WatchReading, what: str | tuple[int, str]) -> Callable[[], bool]:
        """Return a quick test whether one path, or one attribute of a module, has changed from now on."""
        if isinstance(what, str):
            members = (one for group, _ in before.groups for one in group.leading_to(what))
            alone = [(group := _Group([one]), group.read()) for one in members]
            return lambda: any(group.changed_since(reading) == what for group, reading in alone)
        attributes = self._attributes[what[0]]
        name = what[1]
        old = attributes.get(name, ABSENT)
        return lambda: attributes.get(name, ABSENT) is not old

    def assigned_since(self, before: WatchReading) -> dict[tuple[int, str], Any]:
        """Return the modules' attributes that have changed, by position and name. `ABSENT` if deleted."""
        assigned: dict[tuple[int, str], Any] = {}
        for position in _differing(before.attributes, self._attributes) if before.attributes else ():
            old = before.attributes[position]
            new = self._attributes[position]
            values = ((name, new.get(name, ABSENT)) for name in {**old, **new})
            assigned.update(
                {
                    (position, name): attribute
                    for name, attribute in values
                    if old.get(name, ABSENT) is not attribute
                }
            )
        return assigned


def _differing(old: list[dict[str, Any]], new: list[dict[str, Any]]) -> list[int]:
    """Return the positions of the dicts whose values are not the same objects. Mostly that is one pass."""
    lengths = list(map(len, old))
    if lengths != list(map(len, new)):
        return [
            position
            for position, (a, b) in enumerate(zip(old, new))
            if not _identical(a.values(), b.values())
        ]
    values = (itertools.chain.from_iterable(map(dict.values, one)) for one in (old, new))
    ends = list(itertools.accumulate(lengths))
    places = itertools.compress(itertools.count(), map(operator.is_not, *values))
    return sorted({bisect.bisect(ends, place) for place in places})
