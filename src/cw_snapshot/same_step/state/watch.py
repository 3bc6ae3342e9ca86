"""Notices when a region changes Python state, which a replay that skips the region would not do.

`find_state` searches the objects that the models and the user's globals lead to. `StateWatch` reads them
before a region, such as a forward pass, and compares them afterwards. That happens in every step, so the
comparisons use `gc.get_referents`, `map` and `itertools`, which loop in C.

An object's *path*, such as `Model.cache.0`, names it in messages. The "user's" code is all outside of the
standard library and installed packages. Changes are reported in two ways:

    assigned_since   assignments to attributes of torch modules, which a replay may be able to repeat
    changed_since    any other change, after which the step can't be skipped

The terms are defined in `same_step/__init__.py`.
"""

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
"""Stands for the value of an attribute that does not exist."""
_CONTAINERS = (dict, list, set, deque, types.CellType)
_MOST_ITEMS = 1000
_MOST_ARRAY_ITEMS = 4096
_LIBRARIES = (
    *(f"{sysconfig.get_path(name)}/" for name in ("stdlib", "purelib")),
    f"{Path(torch.__file__).parent}/",  # it may be on PYTHONPATH
    f"{Path(__file__).parents[1]}/",
)
_END_MARK = object()
_SEPARATOR = (_END_MARK,)
"""Follows each container in a `_Group`, so that `_END_MARK` shows where that container's contents end."""
_OF_EVERY_MODULE = frozenset(vars(torch.nn.Module()))

Found = dict[int, tuple[str, Any]]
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

    value      compared by `_version`
    container  compared by the identity of its contents, and searched
    holder     only searched for what it leads to
    object     searched through its attributes
    """
    package = str(kind.__module__).partition(".")[0]
    if issubclass(kind, (torch.Tensor, torch.Generator, random.Random, itertools.count)):
        return "" if issubclass(kind, random.SystemRandom) else "value"
    if package == "numpy" and kind.__name__ in ("Generator", "RandomState", "ndarray"):
        return "value"
    if issubclass(kind, _CONTAINERS):
        return "container"
    if issubclass(kind, (tuple, type, types.FunctionType, types.MethodType, functools.partial)):
        return "holder"
    if issubclass(kind, (torch.nn.Module, torch.optim.Optimizer, types.SimpleNamespace)):
        return "object"
    if package == "argparse" or _is_users_module(sys.modules.get(kind.__module__)):
        return "object"
    return ""


_category: Callable[[type], str] = functools.lru_cache(4096)(_find_category)


def _attributes(value: Any, module_ids: Container[int]) -> Iterator[tuple[Any, Any]]:
    kind = type(value)
    yield from ((None, getattr(value, "__dict__", None)), (None, kind))
    if _has_slots(kind):
        yield from ((None, referent) for referent in gc.get_referents(value))
    # The buffers of a module that the hook does not know are not journaled, and so must be watched.
    if issubclass(kind, torch.nn.Module) and id(value) not in module_ids:
        yield from list(vars(value).get("_buffers", {}).items())


def _children(value: Any, module_ids: Container[int]) -> Iterator[tuple[Any, Any]]:
    """Yield what an object leads to. Under the key None is what belongs to the object itself."""
    kind = type(value)
    if _category(kind) == "container" and _is_users_module(sys.modules.get(kind.__module__)):
        yield from ((None, getattr(value, "__dict__", None)), (None, kind))
    if issubclass(kind, dict):
        for key, member in list(dict.items(value)):
            if not _is_hidden(key, member):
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
            yield from (("defaults", value.__defaults__), (None, vars(value)))
    elif issubclass(kind, type):
        if _is_users_module(sys.modules.get(value.__module__)):
            # `vars` of a class is a proxy, whose referent is the real dict.
            yield from ((None, part) for part in (*gc.get_referents(vars(value)), *value.__bases__))
    elif _category(kind) == "object":
        yield from _attributes(value, module_ids)


def _has_slots(kind: type) -> bool:
    return any(vars(base).get("__slots__") for base in kind.__mro__)


def _is_hidden(key: Any, member: Any) -> bool:
    """Tell whether an entry is Python's own, is journaled in another way, or is a module's unused part."""
    if type(key) is not str:
        return False
    if key.startswith("__") or key in ("_buffers", "_parameters"):
        return True
    return key in _OF_EVERY_MODULE and not member


def find_state(roots: Iterable[tuple[str, Any]], modules: Container[int], seen: Container[int] = ()) -> Found:
    """Return the objects that the roots lead to, except those in `seen`. `modules` are the journaled ones."""
    todo = deque(roots)
    objects: Found = {}
    while todo:
        path, value = todo.popleft()
        if not _category(type(value)):
            continue
        if id(value) in objects or id(value) in seen:
            continue
        objects[id(value)] = path, value
        if _is_large(value):  # only its length is watched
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
    is_of_users_class = _category(kind) == "object" and _is_users_module(sys.modules.get(kind.__module__))
    return is_of_users_class and hasattr(value, "__dict__")


def _is_large(value: Any) -> bool:
    return issubclass(type(value), (dict, list, set, deque, tuple)) and len(value) > _MOST_ITEMS


def _version(value: Any) -> Any:
    """Return something that changes with an object which is not read item by item."""
    if isinstance(value, torch.Tensor):
        # Weights, buffers and gradients have a role, and are followed elsewhere. Inference tensors have no
        # version.
        if marks.role_of(value) or value.is_inference():
            return None
        # Writes through `.data` have no version.
        is_clean_scalar = (
            value.is_cpu and marks.is_plain(value) and 0 < value.numel() <= 1 and not marks.level_of(value)
        )
        return (
            value._version,
            id(marks.storage_of(value)),
            marks.checksum(value) if is_clean_scalar else False,
        )
    if isinstance(value, torch.Generator):
        return marks.checksum(value.get_state())
    if isinstance(value, random.Random):
        return value.getstate()
    if isinstance(value, (dict, list, set, deque)):
        return len(value)
    if hasattr(value, "tobytes"):  # a NumPy array
        return value.flat[:_MOST_ARRAY_ITEMS].tobytes()
    if hasattr(value, "get_state"):  # NumPy's RandomState
        return [part.tobytes() if hasattr(part, "tobytes") else part for part in value.get_state()]
    # NumPy's Generator, or an `itertools.count`.
    return str(value.bit_generator.state if hasattr(value, "bit_generator") else value)


class _WithAttribute:
    def __init__(self) -> None:
        self.value = _SEPARATOR


_probe = _WithAttribute()
_HIDES_ATTRIBUTES = not gc.get_referents(vars(_probe))
"""Early releases of Python 3.13 report no contents of an object's `__dict__`, but do of a copy."""


def _contents(containers: list[Any]) -> list[Any]:
    if _HIDES_ATTRIBUTES:
        containers = [container.copy() if type(container) is dict else container for container in containers]
    return gc.get_referents(*containers)


def _identical(old: Collection[Any], new: Collection[Any]) -> bool:
    return len(old) == len(new) and all(map(operator.is_, old, new))


class _Group:
    """Objects that are read together. One call of `gc.get_referents` reads all containers."""

    def __init__(self, objects: Iterable[tuple[str, Any]]) -> None:
        self._paths: list[str] = []
        self._containers: list[Any] = []
        """For each of `_paths`, the container and then `_SEPARATOR`."""
        self._versioned: list[tuple[str, Any]] = []
        """The objects that are compared by `_version`, with their paths."""
        for path, value in objects:
            category = _category(type(value))
            is_small_container = category == "container" and not _is_large(value)
            has_slots = category == "object" and _has_slots(type(value))
            if is_small_container or has_slots:
                self._paths.append(path)
                self._containers.extend([value, _SEPARATOR])
            elif category in ("container", "value"):
                is_training_state = torch.is_tensor(value) and marks.role_of(value)
                if not is_training_state:
                    self._versioned.append((path, value))

    def read(self) -> tuple[list[Any], list[Any]]:
        """Return the contents of all containers as one flat list, and the versions of the other objects."""
        return _contents(self._containers), [_version(value) for _, value in self._versioned]

    def leading_to(self, path: str) -> list[tuple[str, Any]]:
        """Return the objects whose change would be reported by this path."""
        members = (*zip(self._paths, self._containers[::2]), *self._versioned)
        return [(prefix, member) for prefix, member in members if f"{path}.".startswith(f"{prefix}.")]

    def changed_since(self, before: tuple[list[Any], list[Any]]) -> str:
        """Return the path of the first object that has changed since an earlier `read`, or ""."""
        old_contents, old_versions = before
        contents, versions = self.read()
        if versions != old_versions:
            rows = zip(self._versioned, old_versions, versions)
            return next(path for (path, _), old, new in rows if old != new)
        if _identical(contents, old_contents):
            return ""

        # The number of separators before the first difference tells which container has it.
        difference = next(
            index for index, (old, new) in enumerate(zip(old_contents, contents)) if old is not new
        )
        position = sum(member is _END_MARK for member in contents[:difference])
        container = self._containers[2 * position]
        path = self._paths[position]

        pairs = list(container.items()) if isinstance(container, dict) else []
        keys = [key for key, member in pairs if member is contents[difference]]
        has_clear_key = len(keys) == 1 and type(keys[0]) in SCALARS
        return f"{path}.{keys[0]}" if has_clear_key else path


class WatchReading(NamedTuple):
    """The watched state before a region."""

    groups: list[tuple[_Group, Any]]
    """Each group, with the result of its `read`."""
    attributes: list[dict[str, Any]]
    """A copy of each torch module's `__dict__`. Empty if the region runs no code of the user's."""


class StateWatch:
    """Compares objects before and after a region.

    It holds only long-lived ones. Newer ones, which the user's own modules, objects and globals lead to, are
    searched before each region: to hold them would keep activations alive.
    """

    def __init__(self, modules: Sequence[Any] = (), objects: Found | None = None) -> None:
        self.objects = objects or {}
        self._modules = {id(module) for module in modules}
        self._attributes = [vars(module) for module in modules]
        # The modules' own attributes are compared apart, since a replay can repeat assignments to them.
        module_dict_ids = set(map(id, self._attributes))
        self._group = _Group(entry for key, entry in self.objects.items() if key not in module_dict_ids)
        self._values = _Group(
            (path, value) for path, value in self.objects.values() if _category(type(value)) == "value"
        )

        owners = [(path, vars(value)) for path, value in self.objects.values() if is_users_object(value)]
        self._owners = (owners + users_globals()) if objects else []
        """The dicts of attributes and globals in which newer objects are searched, with their paths."""
        self._owner_ids = {id(attributes) for _, attributes in self._owners}
        """The ids of the dicts in `_owners`."""
        self._paths: list[str] = []
        for module in modules:
            path, _ = self.objects.get(id(module), (type(module).__name__, module))
            self._paths.append(path)
        self._last_ids: list[int] = []
        """The ids of the values of all modules' attributes, at the last `_add_changed_modules`."""

    def read(self, *, users_code: bool = True, callbacks: Sequence[tuple[str, Any]] = ()) -> WatchReading:
        """Read the watched state before a region.

        :param users_code: whether the region runs code of the user's. If not, only the category `value` is
            read: an array may share memory with the weights.
        :param callbacks: further code of the user's that the region calls, with names.
        """
        if not users_code:
            return WatchReading(groups=[(self._values, self._values.read())], attributes=[])
        objects = self.objects
        self._add_changed_modules()
        roots = []
        for path, owner in self._owners:
            for key, member in list(owner.items()):
                if id(member) in objects:
                    continue
                if _category(type(member)) and not _is_hidden(key, member):
                    roots.append((f"{path}.{key}", member))
        newer_objects = _Group(find_state([*roots, *callbacks], self._modules, seen=objects).values())
        groups = [(group, group.read()) for group in (self._group, newer_objects)]
        return WatchReading(groups, attributes=list(map(dict.copy, self._attributes)))

    def _add_changed_modules(self) -> None:
        """From now on search a library's module too, if the glue has given it new attributes: a metric gets
        new lists at each `reset`.
        """
        ids = list(map(id, itertools.chain.from_iterable(map(dict.values, self._attributes))))
        last_ids = self._last_ids
        self._last_ids = ids
        if ids == last_ids or not self.objects:
            return
        old_ids = set(last_ids)
        for path, attributes in zip(self._paths, self._attributes):
            if id(attributes) in self._owner_ids:
                continue
            has_new_container = any(
                type(member) in _CONTAINERS
                and id(member) not in old_ids
                and id(member) not in self.objects
                and not _is_hidden(key, member)
                for key, member in attributes.items()
            )
            if has_new_container:
                self._owner_ids.add(id(attributes))
                self._owners.append((path, attributes))

    def changed_since(self, before: WatchReading) -> str:
        """Return the path of an object that has changed, or "". The modules' attributes don't count."""
        for group, reading in before.groups:
            path = group.changed_since(reading)
            if path:
                return path
        return ""

    def test_for(self, before: WatchReading, what: str | tuple[int, str]) -> Callable[[], bool]:
        """Return a quick test whether one path, or one attribute of a module, has changed from now on."""
        if isinstance(what, str):
            members = (member for group, _ in before.groups for member in group.leading_to(what))
            single_groups = (_Group([member]) for member in members)
            readings = [(group, group.read()) for group in single_groups]
            return lambda: any(group.changed_since(reading) == what for group, reading in readings)
        position, name = what
        attributes = self._attributes[position]
        old = attributes.get(name, ABSENT)
        return lambda: attributes.get(name, ABSENT) is not old

    def assigned_since(self, before: WatchReading) -> dict[tuple[int, str], Any]:
        """Return the modules' attributes that have changed, by position and name. `ABSENT` if deleted."""
        assigned: dict[tuple[int, str], Any] = {}
        if not before.attributes:
            return assigned
        for position in _differing(before.attributes, self._attributes):
            old = before.attributes[position]
            new = self._attributes[position]
            for name in {**old, **new}:
                attribute = new.get(name, ABSENT)
                if attribute is not old.get(name, ABSENT):
                    assigned[position, name] = attribute
        return assigned


def _differing(old: list[dict[str, Any]], new: list[dict[str, Any]]) -> list[int]:
    """Return the positions of the dicts whose values are not the same objects. Mostly that is one pass."""
    lengths = list(map(len, old))
    if lengths != list(map(len, new)):
        return [
            position
            for position, (old_dict, new_dict) in enumerate(zip(old, new))
            if not _identical(old_dict.values(), new_dict.values())
        ]

    # Compare all values as one flat sequence, then find the dict that each differing index lies in.
    old_values = itertools.chain.from_iterable(map(dict.values, old))
    new_values = itertools.chain.from_iterable(map(dict.values, new))
    dict_ends = list(itertools.accumulate(lengths))
    differing_indexes = itertools.compress(itertools.count(), map(operator.is_not, old_values, new_values))
    return sorted({bisect.bisect(dict_ends, index) for index in differing_indexes})
