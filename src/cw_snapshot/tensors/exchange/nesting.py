"""A state as one nested value, and as the flat entries that DCP and a checkpoint have. Pure.

DCP makes an entry of each leaf, named by its keys joined with dots. That loses empty dicts, the types of keys
and the types of containers. So an import also stores an *outline*: the nested value, with `{"entry": NAME}`
for each leaf.

Values are tagged JSON, such as `{"tuple": [1, 2]}` or `{"dict": [[key, value], ...]}`. A container is *taken
apart* if its members become entries of their own. Any other container is a leaf.

An *adapter* is our integration with Lightning, the Hugging Face Trainer or accelerate. It stores an outline
of its own, with None for each tensor, and *places*: for each tensor's name, its path of keys in that outline.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from cw_snapshot.tensors.exchange.errors import NotConvertibleError
from cw_snapshot.tensors.exchange.inputs import FileTensor
from cw_snapshot.tensors.layout import Piece

MAX_DEPTH = 64
MODULE_STATE = "state_dict"
"""The form `[pairs, versions]` of an OrderedDict with the attribute `_metadata`, as modules return it."""
LIGHTNING = "lightning"
_TRAINER = "transformers"
_ACCELERATE = "accelerate"
_MODEL_KEY_BY_ADAPTER = {LIGHTNING: "state_dict", _TRAINER: "model", _ACCELERATE: "model"}
"""The entries in which adapters store `(outline, places, _metadata)`, each with the key of the model."""
_BESIDE_OUTLINE = re.compile(r"pretrained_files|(files|random|accelerate)\.[0-9]+")
"""The entries that the adapters for the Trainer and accelerate store whole, beside their outline."""
_ENTRY = "entry"
_PAIRS_AT = {"dict": None, "OrderedDict": None, "Counter": None, "defaultdict": 1, MODULE_STATE: 0}
"""For each tag of a mapping, the index of the pairs in its content. None if the content is the pairs."""
_LARGE_TUPLE = 1 << 20
"""A tuple with more bytes of tensors is taken apart. DCP keeps a tuple whole, but a manifest is small."""
_LONGEST_GAP = 1 << 10
"""The most indexes of a list that may have no entry."""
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


# --- from nested to flat ------------------------------------------------------------------------


def flattened(state: Any) -> FlatState:
    """Return the entries that DCP would make of a mapping, so that a Reader loads them into that mapping."""
    flat = FlatState()
    adapter = _adapter_of(fields_of(state))
    if adapter:
        _flatten_for_adapter(adapter, state, flat)
    else:
        flat.outline = rebuilt(state, lambda path, leaf: {_ENTRY: flat.add(path, leaf)})
    return flat


def _adapter_of(fields: Mapping[Any, Any]) -> str | None:
    """Return the adapter whose checkpoint this is: Lightning's own file, or an export of ours."""
    if "pytorch-lightning_version" in fields:
        return LIGHTNING
    if fields.keys() >= {"model", "step_size", "files.0"}:
        return _TRAINER
    is_of_accelerate = "accelerate.0" in fields and tag_of(fields.get(_ACCELERATE)) == "tuple"
    return _ACCELERATE if is_of_accelerate else None


def _flatten_for_adapter(adapter: str, state: Any, flat: FlatState) -> None:
    """Store the state as that adapter does, so that its trainer resumes from the import."""
    places = []

    def extract_tensors(value: Any, place: list[Any]) -> Any:
        """Return the value with None for each tensor, and add those tensors to `flat` and `places`."""
        if is_tensor(value):
            name = flat.add((dotted(place),), value)
            places.append([name, {"tuple": place}])
            return None
        if type(value) is list:
            return [extract_tensors(child, [*place, index]) for index, child in enumerate(value)]
        if not is_taken_apart(value):
            return value
        copy = rebuilt(value, lambda _, leaf: leaf)
        for pair in pairs_of(copy) or ():
            key, child = pair
            pair[1] = extract_tensors(child, [*place, key])
        return copy

    fields = fields_of(state)
    model: Any = fields.get(_MODEL_KEY_BY_ADAPTER[adapter])
    # After the outline and the places, an adapter stores the model's `_metadata`. accelerate's stores more.
    if adapter == _ACCELERATE:
        extras = fields[_ACCELERATE]["tuple"]
    elif tag_of(model) == MODULE_STATE:
        _pairs, versions = model[MODULE_STATE]
        extras = [versions]
    else:
        extras = [None]
    if adapter != LIGHTNING:
        whole_keys = [key for key in fields if isinstance(key, str) and _BESIDE_OUTLINE.fullmatch(key)]
        for key in whole_keys:
            flat.add((key,), fields[key])
        state = {
            "dict": [pair for pair in pairs_of(state) or () if pair[0] not in (*whole_keys, _ACCELERATE)]
        }
    outline = extract_tensors(state, place=[])
    flat.add((adapter,), {"tuple": [outline, {"dict": places}, *extras]})


# --- from flat to nested ------------------------------------------------------------------------


def nested(flat: FlatState) -> Any:
    """Return the state as the mapping that was saved, as far as the entries tell."""
    if flat.outline is not None:
        return _fill_outline(flat.outline, flat.entries)
    entries = dict(flat.entries)
    for adapter, model_key in _MODEL_KEY_BY_ADAPTER.items():
        match entries.get(adapter):
            case {"tuple": [outline, {"dict": places}, *extras]} if is_taken_apart(outline):
                del entries[adapter]
                state = _put_together(outline, places, entries)
                _attach_versions(state, model_key, extras[0] if extras else None)
                if adapter == LIGHTNING:  # the export is to equal Lightning's own file
                    entries.pop("run_arguments", None)
                other_pairs = _nest_by_paths(entries, flat.paths)["dict"]
                if adapter == _ACCELERATE:  # its step count, without which an import could not be resumed
                    other_pairs.append([adapter, {"tuple": extras}])
                (pairs_of(state) or []).extend(other_pairs)
                return state
    return _nest_by_paths(entries, flat.paths)


def _fill_outline(outline: Any, entries: Mapping[str, Any]) -> Any:
    """Return a copy of an import's outline, with each `{"entry": NAME}` replaced by that entry."""
    if type(outline) is list:
        return [_fill_outline(child, entries) for child in outline]
    tag = tag_of(outline)
    if tag is None:
        return outline
    return entries[outline[tag]] if tag == _ENTRY else {tag: _fill_outline(outline[tag], entries)}


def _put_together(outline: Any, places: list[Any], entries: dict[str, Any]) -> Any:
    """Return a copy of an adapter's outline, and move the entries that have a place into that copy."""
    names = {repr(place["tuple"]): name for name, place in places}

    def fill(value: Any, place: list[Any]) -> Any:
        if value is None and repr(place) in names:
            name = names.pop(repr(place))
            return entries.pop(name)
        if type(value) is list:
            return [fill(child, [*place, index]) for index, child in enumerate(value)]
        for pair in pairs_of(value) or ():
            pair[1] = fill(pair[1], [*place, pair[0]])
        return value

    outline_copy = _fill_outline(outline, entries={})
    state = fill(outline_copy, place=[])
    if names:
        raise ValueError("its outline has no place for a tensor")
    return state


def _attach_versions(state: Any, model_key: str, versions: Any) -> None:
    """Give the model's state its `_metadata`, the versions of its modules, in place."""
    if type(versions) is list:  # the adapter for accelerate stores the versions of each model
        versions = versions[0]
    if versions is None:
        return
    for pair in pairs_of(state) or ():
        key, child = pair
        if key == model_key and pairs_of(child) is not None:
            pair[1] = {MODULE_STATE: [pairs_of(child), versions]}


class _Branch(dict[str | int, Any]):
    """A container that paths lead through. Its keys are all indexes or all text."""


def _nest_by_paths(entries: Mapping[str, Any], paths: Mapping[str, KeyPath]) -> Any:
    root = _Branch()
    for name, value in entries.items():
        *parent_keys, last_key = paths.get(name, (name,))
        branch = root
        for key in parent_keys:
            branch = branch.setdefault(key, _Branch())
            if type(branch) is not _Branch:
                break
        if type(branch) is not _Branch or last_key in branch:
            raise ValueError(f"the path of {name[:200]!r} leads through another entry")
        branch[last_key] = value
    return _value_of(root)


def _value_of(branch: Any) -> Any:
    if type(branch) is not _Branch:
        return branch
    values = {key: _value_of(child) for key, child in branch.items()}
    indexes = [key for key in values if isinstance(key, int)]
    if indexes:
        if len(indexes) < len(values) or max(indexes) > len(values) + _LONGEST_GAP:
            raise ValueError("its paths don't describe a list")
        # A missing index was a mapping without leaves: DCP makes an entry of anything else.
        return [values.get(index, {"dict": []}) for index in range(max(indexes) + 1)]
    _restore_integer_keys(values)
    return {"dict": [list(pair) for pair in values.items()]}


def _restore_integer_keys(fields: dict[Any, Any]) -> None:
    """Undo DCP's conversion of keys to text where torch needs integers, and takes text without an error.

    With such keys an optimizer would begin with new moments, and MultiStepLR would never lower the rate.
    """
    groups = fields.get("param_groups")
    if type(groups) is list:
        state = fields.setdefault("state", {"dict": []})
        # `get_state_dict` names the parameters, and those names may be digits too.
        parameter_ids = (leaf for group in groups for leaf in leaves(fields_of(group).get("params", [])))
        if all(type(parameter_id) is int for parameter_id in parameter_ids):
            fields["state"] = _with_integer_keys(state, "dict")
    if "milestones" in fields and "last_epoch" in fields:
        fields["milestones"] = _with_integer_keys(fields["milestones"], "Counter")


def _with_integer_keys(value: Any, tag: str) -> Any:
    if tag_of(value) != "dict":
        return value
    digits = re.compile(r"0|[1-9][0-9]{0,14}")
    return {tag: [[int(key) if digits.fullmatch(str(key)) else key, child] for key, child in value["dict"]]}
