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

from cw_snapshot.tensors.engine_names import MODEL_CONFIG, EngineNames
from cw_snapshot.tensors.exchange.saved_names import saved_parts

_log = logging.getLogger("cw_snapshot")


@dataclass(frozen=True)
class ModelFacts:
    """How to name and cast a model's tensors. Empty for a model that is not from transformers."""

    names: EngineNames = field(default_factory=EngineNames)
    in_float32: Sequence[str] = ()
    """Regular expressions. A tensor stays in float32 if one of them matches a part of its name."""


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
        return ModelFacts(EngineNames(*saved_parts(model)), in_float32)
    except Exception as error:
        _log.warning(
            "transformers could not say which tensor names it saves for this config.json (%s: %s). Replicas' "
            "folders get the names of the state_dict: check that your inference engine reads these names.",
            type(error).__name__,
            error,
        )
        return ModelFacts()


def _model_on_meta(transformers: Any, config: Mapping[str, Any]) -> Any:
    """Build the model on the meta device. Return None if its code is not in transformers: such a model saves
    its tensors under the names that they have in memory.
    """
    if config.get("model_type") not in transformers.CONFIG_MAPPING:
        return None
    model_config = transformers.CONFIG_MAPPING[config["model_type"]].from_dict(dict(config))
    model_classes = (getattr(transformers, name, None) for name in config.get("architectures") or ())
    build = next(filter(None, model_classes), transformers.AutoModelForCausalLM.from_config)
    # Building the model must not move the training's random generator.
    with torch.device("meta"), torch.random.fork_rng(devices=()):
        return build(model_config)
