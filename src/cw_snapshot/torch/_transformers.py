"""What transformers knows about a published model: the names that it saves, and what stays in float32.

The model is built from its config.json on the meta device, so this takes no memory and runs no foreign code.
"""

from __future__ import annotations

import json
import logging
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode

from cw_snapshot.tensors.engine_names import MODEL_CONFIG, EngineNames, Part

_log = logging.getLogger("cw_snapshot")


@dataclass(frozen=True)
class ModelFacts:
    """Empty for a model that is not transformers'."""

    names: EngineNames = field(default_factory=EngineNames)
    in_float32: Sequence[str] = ()
    """Regular expressions, of which a part of a tensor's name matches one."""


def model_facts(files: Mapping[str, bytes], dtype: torch.dtype | None) -> ModelFacts:
    """Return the facts of the model that these files describe, if it is published as `dtype`."""
    # A trainer that has not imported transformers has no tensors in its form.
    transformers = sys.modules.get("transformers")
    if transformers is None or MODEL_CONFIG not in files:
        return ModelFacts()
    try:
        model = _model_on_meta(transformers, json.loads(files[MODEL_CONFIG]))
        if model is None:
            return ModelFacts()
        in_float32 = [*(getattr(model, "_keep_in_fp32_modules_strict", None) or ())]
        if dtype is torch.float16:
            in_float32 += getattr(model, "_keep_in_fp32_modules", None) or ()
        # Before version 5, the names in memory are the saved ones.
        converts = int(transformers.__version__.split(".")[0]) >= 5
        return ModelFacts(_saved_names(model) if converts else EngineNames(), in_float32)
    except Exception as error:
        _log.warning(
            "transformers could not say which tensor names it saves for this config.json (%s: %s). Replicas' "
            "folders get the names of the state_dict: check that your inference engine reads these names.",
            type(error).__name__,
            error,
        )
        return ModelFacts()


def _model_on_meta(transformers: Any, config: Mapping[str, Any]) -> Any:
    """Return None for a model whose code is not in transformers. Such code saves the names that it has."""
    if config.get("model_type") not in transformers.CONFIG_MAPPING:
        return None
    parsed = transformers.CONFIG_MAPPING[config["model_type"]].from_dict(dict(config))
    kinds = (getattr(transformers, name, None) for name in config.get("architectures") or ())
    build = next(filter(None, kinds), transformers.AutoModelForCausalLM.from_config)
    with torch.device("meta"), torch.random.fork_rng(devices=()):
        return build(parsed)


class _CopiesAsViews(TorchDispatchMode):  # type: ignore[misc]
    """Makes a copy the tensor itself, so that a result still shows from which bytes it comes."""

    def __torch_dispatch__(self, operator: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if operator is torch.ops.aten.clone.default:
            return args[0].detach()
        return operator(*args, **(kwargs or {}))


def _saved_names(model: Any) -> EngineNames:
    from transformers.core_model_loading import revert_weight_conversion

    # New tensors, since tied ones would share a storage.
    state = {name: torch.empty(one.shape, device="meta") for name, one in model.state_dict().items()}
    with _CopiesAsViews():
        saved = revert_weight_conversion(model, dict(state))
    by_storage: dict[int, list[tuple[str, torch.Tensor]]] = {}
    for name, tensor in saved.items():
        by_storage.setdefault(tensor.untyped_storage()._cdata, []).append((name, tensor))
    parts: dict[Part, Sequence[Part]] = {}
    unconverted = []
    for name, tensor in state.items():
        whole = (name, tuple(tensor.shape))
        found = _consecutive_parts(by_storage.get(tensor.untyped_storage()._cdata, []), tensor.numel())
        if found is None:
            unconverted.append(name)
        elif found != [whole]:
            parts[whole] = found
    return EngineNames(parts, unconverted)


def _consecutive_parts(views: Sequence[tuple[str, torch.Tensor]], elements: int) -> list[Part] | None:
    """Return the views in the order of their bytes. None unless they have each element once, in order."""
    parts = []
    covered = 0
    for name, view in sorted(views, key=lambda named: named[1].storage_offset()):
        if view.storage_offset() != covered or not view.is_contiguous():
            return None
        covered += view.numel()
        parts.append((name, tuple(view.shape)))
    return parts if parts and covered == elements else None
