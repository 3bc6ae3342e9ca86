"""Loads a peft model from a checkpoint of release a357bd17.

That has the parts `model`, `adapters`, `unfrozen` and `buffers`, but neither `named` nor `frozen`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def required_parts(model: Any) -> dict[str, Any]:
    from cw_snapshot.torch._model_parts import AdapterCapture  # it imports transformers, which is optional

    state = model.state_dict()
    buffers = {name: state[name] for name, _ in model.named_buffers() if name in state}
    return {**AdapterCapture().of(model), "buffers": buffers}


def load_parts(model: Any, parts: Mapping[str, Any]) -> None:
    from cw_snapshot.torch._model_parts import adapter_names, load_adapter_state

    for name, state in {adapter_names(model)[0]: parts["model"], **parts["adapters"]}.items():
        load_adapter_state(model, name, state)
    model.load_state_dict(parts["unfrozen"] | parts["buffers"], strict=False)
