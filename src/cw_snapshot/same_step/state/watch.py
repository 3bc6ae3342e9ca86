"""Notices when a region changes Python state, which a replay that skips the region would not do.

`StateWatch` reads the objects that `objects.py` has found before a region, and compares them afterwards. That
happens in every step, so the comparisons use `gc.get_referents`, `map` and `itertools`, which loop in C.

Changes are reported in two ways:

    assigned_since   assignments to attributes of torch modules, which a replay may be able to repeat
    changed_since    any other change, after which the step can't be skipped

The terms are defined in `same_step/__init__.py`.
"""

from __future__ import annotations

import bisect
import gc
import itertools
import operator
import random
from collections import deque
from collections.abc import Collection, Iterable, Sequence
from typing import Any, Callable, NamedTuple

import torch

from . import marks
from .objects import (
    CONTAINERS,
    SCALARS,
    ObjectsById,
    category_of,
    find_state,
    is_hidden,
    is_large,
    is_users_object,
    users_globals,
    uses_slots,
)

ABSENT = object()
"""Stands for the value of an attribute that does not exist."""
_MOST_ARRAY_ITEMS = 4096
_END_MARK = object()
_SEPARATOR = (_END_MARK,)
"""Follows each container in a `_Group`, so that `_END_MARK` shows where that container's contents end."""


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
    # NumPy's Generator, an `itertools.count`, or an `OpenFile`.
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
            category = category_of(type(value))
            is_small_container = category == "container" and not is_large(value)
            has_slots = category == "object" and uses_slots(type(value))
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

    def __init__(self, modules: Sequence[Any] = (), objects: ObjectsById | None = None) -> None:
        self.objects = objects or {}
        self._modules = {id(module) for module in modules}
        self._attributes = [vars(module) for module in modules]
        # The modules' own attributes are compared apart, since a replay can repeat assignments to them.
        module_dict_ids = set(map(id, self._attributes))
        self._group = _Group(entry for key, entry in self.objects.items() if key not in module_dict_ids)
        self._values = _Group(
            (path, value) for path, value in self.objects.values() if category_of(type(value)) == "value"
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
                if category_of(type(member)) and not is_hidden(key, member):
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
                type(member) in CONTAINERS
                and id(member) not in old_ids
                and id(member) not in self.objects
                and not is_hidden(key, member)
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
