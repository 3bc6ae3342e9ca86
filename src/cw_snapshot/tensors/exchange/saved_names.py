"""Asks transformers under which names it would save some tensors, and which weights it would then miss.

As a program it reads a `SavedNamesQuestion` and prints a `SavedNamesAnswer`. It may run in the training's
Python, so it imports nothing of cw-snapshot.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping, Sequence
from contextlib import redirect_stdout
from importlib import import_module
from typing import Any, TypedDict

_Part = tuple[str, tuple[int, ...]]
"""A tensor's name and shape."""


class SavedNamesQuestion(TypedDict):
    config: str
    tensors: list[tuple[str, str, Sequence[int]]]
    """The name, dtype and shape of each."""


class SavedNamesAnswer(TypedDict):
    missing: list[str]
    parts: list[Any]
    """The items of `EngineNames.parts`."""
    unconverted: list[str]
    tied: dict[str, str]
    """The original of each tied weight."""


def saved_parts(model: Any) -> tuple[dict[_Part, Sequence[_Part]], list[str]]:
    """Return how `save_pretrained` splits and renames the tensors of a model on the meta device.

    The results are the fields of `EngineNames`: the saved parts of each tensor that changes, and the names of
    the tensors whose saved form has its bytes in another order.
    """
    if int(import_module("transformers").__version__.split(".")[0]) < 5:
        return {}, []  # the names in memory are the saved ones
    torch = import_module("torch")
    dispatch: Any = import_module("torch.utils._python_dispatch")

    class CopiesAsViews(dispatch.TorchDispatchMode):  # type: ignore[misc]
        """Makes `clone` return a view, so that a converted tensor still shows from which bytes it comes."""

        def __torch_dispatch__(self, operator: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
            if operator is torch.ops.aten.clone.default:
                return args[0].detach()
            return operator(*args, **(kwargs or {}))

    revert = import_module("transformers.core_model_loading").revert_weight_conversion
    # New tensors, since tied ones would share a storage.
    state = {name: torch.empty(tensor.shape, device="meta") for name, tensor in model.state_dict().items()}
    with CopiesAsViews():
        saved_state = revert(model, dict(state))

    # A saved tensor shares the storage of the tensor that it was cut from. `_cdata` identifies a storage.
    by_storage: dict[int, list[tuple[str, Any]]] = {}
    for name, tensor in saved_state.items():
        by_storage.setdefault(tensor.untyped_storage()._cdata, []).append((name, tensor))
    converted: dict[_Part, Sequence[_Part]] = {}
    unconverted = []
    for name, tensor in state.items():
        whole = (name, tuple(tensor.shape))
        parts = _consecutive_parts(by_storage.get(tensor.untyped_storage()._cdata, []), tensor.numel())
        if parts is None:
            unconverted.append(name)
        elif parts != [whole]:
            converted[whole] = parts
    return converted, unconverted


def _consecutive_parts(views: Sequence[tuple[str, Any]], elements: int) -> list[_Part] | None:
    """Return the views in the order of their bytes. None unless they have each element once, in order."""
    parts = []
    covered = 0
    for name, view in sorted(views, key=lambda named: named[1].storage_offset()):
        if view.storage_offset() != covered or not view.is_contiguous():
            return None
        covered += view.numel()
        parts.append((name, tuple(view.shape)))
    return parts if parts and covered == elements else None


def answer(config: str, tensors: Mapping[_Part, str]) -> SavedNamesAnswer:
    """Ask transformers about a model with this config. `tensors` has the dtype of each tensor."""
    model, missing = _load(config, tensors)
    unchanged: SavedNamesAnswer = {"missing": missing, "parts": [], "unconverted": [], "tied": {}}
    if missing:
        return unchanged

    tied = dict(getattr(model, "all_tied_weights_keys", None) or {})
    # The model remembers how our names were converted, and would save them so. Ask for the usual form.
    model._weight_conversions = None
    try:
        converted, unconverted = saved_parts(model)
    except Exception:  # a private part of transformers has changed, but it loads the tensors as they are
        return unchanged | {"unconverted": [name for name, _ in tensors]}

    in_memory = {(name, tuple(weight.shape)) for name, weight in model.named_parameters() if name not in tied}
    if not in_memory <= tensors.keys():  # they are in a saved form already, as after an import
        return unchanged
    saved_tensors = {
        part: dtype for whole, dtype in tensors.items() for part in converted.get(whole, [whole])
    }
    if converted:
        # transformers may not read a mixture of converted and unconverted tensors, so try it.
        _, missing_after_conversion = _load(config, saved_tensors)
        if missing_after_conversion:
            return unchanged | {"unconverted": [*unconverted, *(name for name, _ in converted)]}
    return {"missing": [], "parts": list(converted.items()), "unconverted": unconverted, "tied": tied}


def _load(config: str, tensors: Mapping[_Part, str]) -> tuple[Any, list[str]]:
    """Run transformers' own loader, with all its renaming and tying, on tensors that have no memory. Return
    the model, and the weights that it has not found.
    """
    torch = import_module("torch")
    transformers = import_module("transformers")
    fields = json.loads(config)
    # Only classes of transformers itself are built, so no code that the config names is run.
    if fields.get("model_type") not in transformers.CONFIG_MAPPING:
        sys.exit(f"it has no model of the type {fields.get('model_type')!r}")
    model_config = transformers.CONFIG_MAPPING[fields["model_type"]].from_dict(fields)
    architectures = (getattr(transformers, name, None) for name in fields.get("architectures") or ())
    classes = [
        candidate
        for candidate in architectures
        if isinstance(candidate, type) and issubclass(candidate, transformers.PreTrainedModel)
    ]
    model_class: Any = classes[0] if classes else transformers.MODEL_MAPPING[type(model_config)]

    state = {
        name: torch.empty(shape, dtype=getattr(torch, dtype), device="meta")
        for (name, shape), dtype in tensors.items()
    }
    model, report = model_class.from_pretrained(
        None,
        config=model_config,
        state_dict=state,
        device_map="meta",
        attn_implementation="eager",
        ignore_mismatched_sizes=True,
        output_loading_info=True,
    )
    mismatched = [key if isinstance(key, str) else key[0] for key in report["mismatched_keys"]]
    return model, sorted([*report["missing_keys"], *mismatched])


if __name__ == "__main__":
    question: SavedNamesQuestion = json.load(sys.stdin)
    dtypes = {(name, tuple(shape)): dtype for name, dtype, shape in question["tensors"]}
    with redirect_stdout(sys.stderr):  # stdout is only for the reply
        reply = answer(question["config"], dtypes)
    json.dump(reply, sys.stdout)
