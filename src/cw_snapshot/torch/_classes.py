"""Enums, named tuples and dataclasses: values whose class a checkpoint names.

Whoever can write to a repository chooses these names. So a class is taken only from a module that is imported
already, and a value is built without the class's own code. A value that could not be built in this way is
refused when it is saved.

Each `*_parts` function returns what a checkpoint stores of a value, and `build_*` is its reverse.
"""

from __future__ import annotations

import dataclasses
import enum
import sys
from collections.abc import Iterable
from inspect import getattr_static, isabstract
from types import MemberDescriptorType
from typing import Any

from cw_snapshot.tensors.errors import StoredClassError

_PLAIN_HASHERS = (object, int, float, str, bytes, tuple, enum.Enum)


class UnstorableError(ValueError):
    """Describes a value that can't be stored. The caller adds the value's key in the state."""


def class_name(kind: type) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"


def imported_class(module: str, qualname: str) -> Any:
    """Return the class.

    :raises StoredClassError: no imported module has the class.
    """
    if type(module) is not str or type(qualname) is not str:
        raise ValueError("a class's name is not text")
    kind = _look_up(module, qualname)
    if kind is None:
        raise _class_error(module, qualname, "this process has not imported that class")
    return kind


def tag_of(kind: type) -> str | None:
    """Return "enum", "namedtuple" or "dataclass". None for another class."""
    if issubclass(kind, enum.Enum):
        return "enum"
    if issubclass(kind, tuple):
        return "namedtuple" if type(getattr_static(kind, "_fields", None)) is tuple else None
    return "dataclass" if type(getattr_static(kind, "__dataclass_fields__", None)) is dict else None


def check_keys(keys: Iterable[Any]) -> None:
    """Refuse the keys of a dict or set if inserting them would call a class's own methods."""
    for key in keys:
        kind = type(key)
        if kind is str or kind is int:  # nearly all keys, and this runs during a save's stall
            continue
        if tag_of(kind) and not all(_has_builtin_method(kind, method) for method in ("__hash__", "__eq__")):
            raise UnstorableError(f"a {class_name(kind)} as a key or in a set")
        if issubclass(kind, tuple):
            check_keys(tuple.__iter__(key))


def enum_parts(member: Any) -> list[Any]:
    kind = type(member)
    # A combination of flags has a name such as "A|B", or None.
    is_named = kind.__members__.get(member._name_) is member
    if not is_named and not _is_flag_enum(kind):
        raise UnstorableError(f"a value of {class_name(kind)} that is not among the enum's members")
    return [*_checked_class_path(kind), member._name_ if is_named else None, member._value_]


def build_enum(parts: list[Any]) -> Any:
    module, qualname, name, value = parts
    kind = _class_with_tag(module, qualname, "enum")
    is_combination = name is None and type(value) is int
    if type(name) is str:
        member = getattr_static(kind, "_member_map_").get(name)
    elif is_combination and _is_flag_enum(kind):
        member = _combination(kind, value)
    else:
        raise _class_error(module, qualname, "that class is no enum of flags here")
    # The types come first, so that the checkpoint can't choose whose `__eq__` is called.
    if type(member) is not kind or not _is_same(member._value_, value):
        raise _class_error(
            module, qualname, f"that enum has no member {name!r:.80} with the stored value here"
        )
    return member


def namedtuple_parts(value: Any) -> list[Any]:
    kind = type(value)
    _refuse_extra_attributes(value, ())
    return [*_checked_class_path(kind), list(kind._fields), list(tuple.__iter__(value))]


def build_namedtuple(parts: list[Any]) -> Any:
    module, qualname, names, values = parts
    kind = _class_with_tag(module, qualname, "namedtuple")
    _require_fields(module, qualname, names, getattr_static(kind, "_fields"))
    if len(values) != len(names):
        raise ValueError("a named tuple has not one value for each field")
    return tuple.__new__(kind, values)


def dataclass_parts(value: Any) -> list[Any]:
    kind = type(value)
    names = _field_names(kind)
    _refuse_extra_attributes(value, names)
    unset = [name for name in names if not hasattr(value, name)]
    if unset:
        raise UnstorableError(f"a {class_name(kind)} whose field {unset[0]} is not set")
    return [*_checked_class_path(kind), [[name, getattr(value, name)] for name in names]]


def build_dataclass(parts: list[Any]) -> Any:
    module, qualname, pairs = parts
    kind = _class_with_tag(module, qualname, "dataclass")
    _require_fields(module, qualname, [name for name, _ in pairs], _field_names(kind))
    value = object.__new__(kind)
    for name, field in pairs:
        object.__setattr__(value, name, field)
    return value


def _look_up(module: str, qualname: str) -> type | None:
    """Return the class of this name from an imported module, or None."""
    scope: Any = sys.modules.get(module)
    for name in qualname.split("."):
        # `getattr` would make a lazy module, such as transformers, import the name.
        scope = None if scope is None else getattr_static(scope, name, None)
        is_class = issubclass(type(scope), type)
        if not is_class:
            return None
    kind: type = scope
    return kind


def _checked_class_path(kind: type) -> list[str]:
    """Return the module and the name by which a load finds the class. Refuse a class that it can't build."""
    if _look_up(kind.__module__, kind.__qualname__) is not kind:
        raise UnstorableError(f"a {class_name(kind)}, whose class a load could not find under that name")
    obstacle = _obstacle_to_building(kind)
    if obstacle:
        raise UnstorableError(f"a {class_name(kind)}, whose class {obstacle}")
    return [kind.__module__, kind.__qualname__]


def _class_with_tag(module: str, qualname: str, tag: str) -> Any:
    kind = imported_class(module, qualname)
    if tag_of(kind) != tag:
        raise _class_error(module, qualname, f"that class is no {tag} here")
    obstacle = _obstacle_to_building(kind)
    if obstacle:
        raise _class_error(module, qualname, f"that class {obstacle}")
    return kind


def _obstacle_to_building(kind: type) -> str:
    """Return why a value of the class can't be built and dropped without the class's code, or ""."""
    if getattr_static(kind, "__del__", None):
        return "has a __del__ method"
    if tag_of(kind) != "dataclass":
        return ""
    if isabstract(kind):
        return "is abstract"
    # A base class in C, such as dict, holds state that is in no field.
    builtin_function = type(object.__new__)
    bases = kind.__mro__[:-1]  # without `object`
    if any(type(vars(base).get("__new__")) is builtin_function for base in bases):
        return "extends a built-in type"
    for name in _field_names(kind):
        attribute_type = type(getattr_static(kind, name, None))
        # A member descriptor is a plain slot, which runs no code of the class.
        if attribute_type is not MemberDescriptorType and hasattr(attribute_type, "__set__"):
            return f"sets the field {name} through a descriptor"
    return ""


def _refuse_extra_attributes(value: Any, fields: Iterable[str]) -> None:
    """Refuse attributes that are no fields. `__post_init__` may have set them, which a load skips."""
    kind = type(value)
    slots = []
    for base in kind.__mro__:
        for name, attribute in vars(base).items():
            if type(attribute) is MemberDescriptorType and hasattr(value, name):
                slots.append(name)
    extra_attributes = sorted({*getattr(value, "__dict__", ()), *slots} - {*fields})
    if extra_attributes:
        raise UnstorableError(
            f"a {class_name(kind)} with the attribute {extra_attributes[0]}, which is no field"
        )


def _field_names(kind: Any) -> list[str]:
    return [field.name for field in dataclasses.fields(kind)]


def _require_fields(module: str, qualname: str, stored: list[Any], current: Iterable[str]) -> None:
    if type(stored) is not list or not all(type(name) is str for name in stored):
        raise ValueError("a field's name is not text")
    if stored != list(current):
        raise _class_error(
            module, qualname, f"that class has the fields {list(current)} here, not {stored!s:.200}"
        )


def _is_flag_enum(kind: type) -> bool:
    return issubclass(kind, enum.Flag) and getattr_static(kind, "_member_type_") in (object, int)


def _combination(kind: Any, value: int) -> Any:
    """Return the flags, or None. This calls the standard library's `_missing_`, and not the class's own."""
    base: Any = enum.IntFlag if issubclass(kind, enum.IntFlag) else enum.Flag
    try:
        return base._missing_.__func__(kind, value)
    except ValueError:
        return None


def _is_same(current: Any, stored: Any) -> bool:
    """Return whether an enum's member has the stored value, as far as built-in comparisons tell."""
    if type(current) is not type(stored):
        return False
    if type(current) in (tuple, list):
        return len(current) == len(stored) and all(map(_is_same, current, stored))
    if type(current) in (bool, int, str, bytes):
        return bool(current == stored)
    if type(current) is float:
        return repr(current) == repr(stored)  # so that NaN equals NaN
    # Comparing other values could call their code. The member's name decides for those.
    return True


def _has_builtin_method(kind: type, method: str) -> bool:
    defining_class = next(base for base in kind.__mro__ if method in vars(base))
    return defining_class in _PLAIN_HASHERS


def _class_error(module: str, qualname: str, what: str) -> StoredClassError:
    return StoredClassError(name=f"{module:.200}.{qualname:.200}", module=f"{module:.200}", what=what)
