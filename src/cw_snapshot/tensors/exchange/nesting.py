"""Walks through a nested state. `FlatState` has its leaves by name, as DCP and a checkpoint do. Pure.

Values are tagged JSON, such as `{"tuple": [1, 2]}` or `{"dict": [[key, value], ...]}`. A container is *taken
apart* if its members become entries of their own. Any other container is a leaf.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

from cw_snapshot.tensors.exchange.errors import NotConvertibleError
from cw_snapshot.tensors.exchange.inputs import FileTensor
from cw_snapshot.tensors.layout import Piece

MAX_DEPTH = 64
MODULE_STATE = "state_dict"
"""The form `[pairs, versions]` of an OrderedDict with the attribute `_metadata`, as modules return it."""
_PAIRS_AT = {"dict": None, "OrderedDict": None, "Counter": None, "defaultdict": 1, MODULE_STATE: 0}
"""For each tag of a mapping, the index of the pairs in its content. None if the content is the pairs."""
_LARGE_TUPLE = 1 << 20
"""A tuple with more bytes of tensors is taken apart. DCP keeps a tuple whole, but a manifest is small."""
_LONGEST_NAME = 1 << 10
_MOST_ENTRIES = 1 << 19
"""Each name repeats the keys above its entry, so without limits a small file could fill the memory."""
_LEFT_OUT = object()

KeyPath = tuple[str | int, ...]


@dataclass(frozen=True)
class UnsupportedObject:
    """Stands for an object whose class is not in the table."""

    what: str


@dataclass
class FlatState:
    """A state's tensors and other values by name."""

    entries: dict[str, Any] = field(default_factory=dict)
    paths: dict[str, KeyPath] = field(default_factory=dict)
    outline: Any = None

    def add(self, path: KeyPath, value: Any) -> str:
        """Add an entry and return its name. Raises `NotConvertibleError` if it can't be added."""
        name = dotted(path)
        if name in self.entries:
            raise NotConvertibleError(f"two of its entries would both have the name {name[:200]!a}")
        if len(name) > _LONGEST_NAME or len(self.entries) >= _MOST_ENTRIES:
            raise NotConvertibleError(
                f"it has more than {_MOST_ENTRIES} entries, or a name of more than {_LONGEST_NAME} characters"
            )
        self.entries[name] = value
        self.paths[name] = path
        return name


def dotted(path: Sequence[object]) -> str:
    return ".".join(map(str, path))


def parse_path(path: object) -> KeyPath:
    if not isinstance(path, list | tuple) or not 0 < len(path) <= MAX_DEPTH:
        raise ValueError("a key's path is no short list")
    if not all(_is_name_or_index(key) for key in path):
        raise ValueError("a key's path is not made of names and indexes")
    return tuple(path)


def _is_name_or_index(key: object) -> bool:
    return type(key) is str or (type(key) is int and 0 <= key < 1 << 32)


def tag_of(value: Any) -> str | None:
    """Return the name of a tagged value's type, such as "tuple", or None for any other value."""
    return next(iter(value), None) if type(value) is dict else None


def is_tensor(value: object) -> bool:
    return isinstance(value, Piece | FileTensor)


def leaves(value: Any) -> Iterator[Any]:
    if type(value) in (list, dict):
        children = value.values() if type(value) is dict else value
        for child in children:
            yield from leaves(child)
    else:
        yield value


def pairs_of(value: Any) -> list[list[Any]] | None:
    """Return a mapping's list of `[key, value]` pairs, not a copy. Return None for any other value."""
    tag = tag_of(value)
    if tag not in _PAIRS_AT:
        return None
    pairs_index = _PAIRS_AT[tag]
    pairs: list[list[Any]] = value[tag] if pairs_index is None else value[tag][pairs_index]
    return pairs


def fields_of(value: Any) -> dict[str, Any]:
    """Return those values of a mapping whose keys are text."""
    return {key: child for key, child in pairs_of(value) or () if type(key) is str}


def _children(value: Any) -> Sequence[tuple[str | int, Any]] | None:
    """Return the keys and values of a container that is taken apart, or None for a leaf."""
    pairs = pairs_of(value)
    if pairs is not None:
        if all(_is_plain_key(key) for key, _ in pairs):
            return [(str(key), child) for key, child in pairs]
    elif type(value) is list:
        if any(is_tensor(child) or _children(child) is not None for child in value):
            return list(enumerate(value))
    elif tag_of(value) == "tuple":
        sizes = (len(child) for child in leaves(value) if isinstance(child, FileTensor))
        if sum(sizes) > _LARGE_TUPLE:
            return list(enumerate(value["tuple"]))
    return None


def _is_plain_key(value: object) -> bool:
    return len(value) <= _LONGEST_NAME if isinstance(value, str) else isinstance(value, int | float | None)


def rebuilt(value: Any, change: Callable[[KeyPath, Any], Any], path: KeyPath = ()) -> Any:
    """Return a copy of the containers that are taken apart, with `change(path, leaf)` for each leaf."""
    children = _children(value)
    if children is None:
        return change(path, value)
    new_children = [rebuilt(child, change, (*path, key)) for key, child in children]
    old_pairs = pairs_of(value)
    if old_pairs is None:
        members = [None if child is _LEFT_OUT else child for child in new_children]
        return members if type(value) is list else {"tuple": members}
    pairs = [
        [key, child]
        for (key, _), child in zip(old_pairs, new_children, strict=True)
        if child is not _LEFT_OUT
    ]
    ((tag, parts),) = value.items()
    pairs_index = _PAIRS_AT[tag]
    return {tag: pairs if pairs_index is None else [*parts[:pairs_index], pairs, *parts[pairs_index + 1 :]]}


def converted(value: Any, convert: Callable[[Any], Any], left_out: list[str]) -> Any:
    """Convert each leaf of a mapping. Note in `left_out` those for which that raises `NotConvertibleError`.

    A mapping loses such a leaf. A list gets None in its place, so that the indexes stay.
    """

    def change(path: KeyPath, leaf: Any) -> Any:
        try:
            return convert(leaf)
        except NotConvertibleError as refusal:
            if not path:
                raise
            left_out.append(described(dotted(path), refusal))
            return _LEFT_OUT

    return rebuilt(value, change)


def described(name: str, why: object) -> str:
    """Return "name: reason" for a message, with the name shortened and its control characters escaped."""
    return f"{ascii(name[:200])[1:-1]}: {why}"


def is_taken_apart(value: Any) -> bool:
    """Return whether the value is a mapping whose keys can be the names of entries."""
    return pairs_of(value) is not None and _children(value) is not None
