"""Checks parsed JSON against its declared type, which mypy reads too.

A document is a TypedDict. Its fields are `str`, `int`, `bool`, `Any`, a `Literal`, a list, a dict, another
TypedDict, or a union of these and None. `Annotated` narrows a type by a `range` or a predicate:

    class StreamJson(TypedDict):
        name: Annotated[str, is_stream_name]
        size: NotRequired[Count | None]

Fields that are not declared pass, since a newer release may have written them; see `closed` and
`other_fields`. Nothing is copied or converted, so a document's checksum still holds.

msgspec can't do this job. It has no predicates, no bounds beyond 64 bits and no closed TypedDict, and neither
the checkpoint library nor a quick command such as `ps` imports it.
"""

from __future__ import annotations

import re
import reprlib
import sys
from collections.abc import Callable
from functools import cache
from types import NoneType, UnionType
from typing import (
    Annotated,
    Any,
    Literal,
    NoReturn,
    TypeVar,
    Union,
    cast,
    get_args,
    get_origin,
    get_type_hints,
)

if sys.version_info >= (3, 11):
    from typing import NotRequired as NotRequired
    from typing import TypedDict as TypedDict
else:
    from typing_extensions import NotRequired as NotRequired
    from typing_extensions import TypedDict as TypedDict

_T = TypeVar("_T")
_Check = Callable[[Any], None]
"""Raises DocumentError unless the value has one particular type."""
_SHOWN_LENGTH = 40
_SKIP = object()
_OTHER_FIELDS: dict[object, object] = {}
"""By TypedDict, the type of the fields that it does not declare."""

Count = Annotated[int, range(1 << 63)]
Unchecked = Annotated[_T, _SKIP]
"""`Unchecked[T]` is a T for mypy, but any value passes. A wrong one then fails only the code that uses it."""


class DocumentError(ValueError):
    """A value does not have its declared type."""

    def __init__(self, problem: str) -> None:
        super().__init__(problem)
        self.where = ""
        """The path to the value, such as `its tree.files[0].size`. Each enclosing check prepends its part, so
        a sound document costs no text.
        """

    def __str__(self) -> str:
        return f"{self.where} {self.args[0]}"


class UnknownFieldError(DocumentError):
    """A closed document has a field that is not declared."""


def checked(value: object, declared: type[_T], what: str = "the object") -> _T:
    """Return `value` itself, as its declared type.

    :param what: names the value in the error.
    :raises DocumentError: it has another type.
    """
    try:
        _check_for(cast(Any, declared))(value)
    except DocumentError as error:
        error.where = what + error.where
        raise
    return cast(_T, value)


def fits(value: object, declared: Any) -> bool:
    """Return whether `value` has the declared type."""
    try:
        _check_for(declared)(value)
    except DocumentError:
        return False
    return True


def other_fields(declared: object) -> Callable[[_T], _T]:
    """Decorate a TypedDict whose undeclared fields must have this type. A subclass does not inherit that."""

    def register(document_type: _T) -> _T:
        _OTHER_FIELDS[document_type] = declared
        return document_type

    return register


def closed(document_type: _T) -> _T:
    """Decorate a TypedDict that refuses undeclared fields, because ignoring one could give a wrong result."""
    return other_fields(NoReturn)(document_type)


def matching(pattern: str) -> Callable[[str], object]:
    """Return a predicate for `Annotated`: the whole text matches the regular expression."""
    return lambda text: re.fullmatch(pattern, text, re.ASCII)


def hex_bytes(count: int) -> Callable[[str], bool]:
    """Return a predicate for `Annotated`: the text is exactly `count` bytes in lower-case hexadecimal."""
    return lambda text: len(text) == 2 * count and not text.strip("0123456789abcdef")


@cache
def _check_for(declared: Any) -> _Check:
    origin = get_origin(declared)
    arguments = get_args(declared)
    if declared in (Any, object):
        return _accept
    if declared is NoReturn:
        return _refuse_field
    if declared in (str, int, float, bool, NoneType):
        return _scalar_check(declared)
    if origin is Annotated:
        return _annotated_check(*arguments)
    if origin is Literal:
        return _annotated_check(Any, arguments.__contains__)
    if origin in (Union, UnionType):
        return _union_check(arguments)
    if origin is list:
        return _list_check(*arguments)
    if origin is dict:
        return _dict_check(*arguments)
    if hasattr(declared, "__required_keys__"):
        return _typed_dict_check(declared)
    raise TypeError(f"{declared} is not a type of JSON")


def _accept(_value: object) -> None:
    pass


def _refuse_field(_value: object) -> None:
    raise UnknownFieldError("is unknown")


def _wrong_value(value: object) -> DocumentError:
    # `str` would run out of stack on a deeply nested value.
    text = reprlib.repr(value) if isinstance(value, (list, dict)) else str(value)
    return DocumentError(f"can't be {text[:_SHOWN_LENGTH]!r}")


def _scalar_check(kind: type) -> _Check:
    def check(value: object) -> None:
        # The exact type, because a bool is an int to Python.
        if type(value) is kind:
            return
        # A document that is checked before it is written may hold a StrEnum.
        if kind is not str or not isinstance(value, str):
            raise _wrong_value(value)

    return check


def _annotated_check(base: Any, *rules: Any) -> _Check:
    if _SKIP in rules:
        return _accept
    check_base = _check_for(base)
    predicates = [rule.__contains__ if isinstance(rule, range) else rule for rule in rules]

    def check(value: object) -> None:
        check_base(value)
        for predicate in predicates:
            if not predicate(value):
                raise _wrong_value(value)

    return check


def _union_check(members: tuple[Any, ...]) -> _Check:
    may_be_none = NoneType in members
    *alternatives, last = [member for member in members if member is not NoneType]
    check_last = _check_for(last)

    def check(value: object) -> None:
        if value is None and may_be_none:
            return
        for alternative in alternatives:
            if fits(value, alternative):
                return
        check_last(value)

    return check


def _list_check(element_type: Any) -> _Check:
    check_element = _check_for(element_type)

    def check(value: object) -> None:
        if not isinstance(value, list):
            raise DocumentError("is no list")
        if check_element is _accept:  # it may have a million elements
            return
        for index, element in enumerate(value):
            try:
                check_element(element)
            except DocumentError as error:
                error.where = f"[{index}]{error.where}"
                raise

    return check


def _dict_check(key_type: Any, value_type: Any) -> _Check:
    check_values = _object_check([], {}, _check_for(value_type))
    if key_type is str:  # JSON has no other keys
        return check_values
    check_key = _check_for(key_type)

    def check(value: Any) -> None:
        check_values(value)
        for key in value:
            check_key(key)

    return check


def _typed_dict_check(declared: Any) -> _Check:
    required = []
    field_checks = {}
    for name, field_type in get_type_hints(declared, include_extras=True).items():
        # With postponed annotations, `__required_keys__` knows `total=False` but not NotRequired (PEP 655).
        if get_origin(field_type) is NotRequired:
            (field_type,) = get_args(field_type)
        elif name in declared.__required_keys__:
            required.append(name)
        field_checks[name] = _check_for(field_type)
    return _object_check(required, field_checks, _check_for(_OTHER_FIELDS.get(declared, Any)))


def _object_check(required: list[str], field_checks: dict[str, _Check], check_other: _Check) -> _Check:
    def check(value: object) -> None:
        if not isinstance(value, dict):
            raise DocumentError("is no object")
        if not field_checks and check_other is _accept:
            return
        for name in required:
            if name not in value:
                raise DocumentError(f"has no {name}")
        for name, field_value in value.items():
            try:
                field_checks.get(name, check_other)(field_value)
            except DocumentError as error:
                error.where = f".{str(name)[:_SHOWN_LENGTH]}{error.where}"
                raise

    return check
