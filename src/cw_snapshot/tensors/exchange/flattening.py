"""Turns a nested state into flat entries for an import, and back for an export. Pure.

DCP makes an entry of each leaf, named by its keys joined with dots. That loses empty dicts, the types of keys
and the types of containers. So an import also stores an *outline*: the nested value, with `{"entry": NAME}`
for each leaf.

An *adapter* is our integration with Lightning, the Hugging Face Trainer or accelerate. It stores an outline
of its own, with None for each tensor, and *places*: for each tensor's name, its path of keys in that outline.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from cw_snapshot.tensors.exchange.nesting import (
    MODULE_STATE,
    FlatState,
    KeyPath,
    dotted,
    fields_of,
    is_taken_apart,
    is_tensor,
    leaves,
    pairs_of,
    rebuilt,
    tag_of,
)

LIGHTNING = "lightning"
_TRAINER = "transformers"
_ACCELERATE = "accelerate"
_MODEL_KEY_BY_ADAPTER = {LIGHTNING: "state_dict", _TRAINER: "model", _ACCELERATE: "model"}
"""The entries in which adapters store `(outline, places, _metadata)`, each with the key of the model."""
_BESIDE_OUTLINE = re.compile(r"pretrained_files|(files|random|accelerate)\.[0-9]+")
"""The entries that the adapters for the Trainer and accelerate store whole, beside their outline."""
_ENTRY = "entry"
_LONGEST_GAP = 1 << 10
"""The most indexes of a list that may have no entry."""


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
