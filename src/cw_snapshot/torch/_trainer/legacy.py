"""Loads a peft model from a checkpoint of release a357bd17, which has no part `named` (see `state.py`)."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from cw_snapshot.errors import UsageError
from cw_snapshot.torch._adapters import take_apart
from cw_snapshot.torch._model_parts import (
    adapter_names,
    adapter_state,
    load_adapter_state,
    unfrozen_parameters,
)


def required_parts(model: Any, state: Mapping[str, Any]) -> dict[str, Any]:
    names = adapter_names(model)
    adapters = {name: adapter_state(model, state, name, embeddings=False) for name in names}
    return {
        "model": adapters.pop(names[0]),
        "adapters": adapters,
        "unfrozen": unfrozen_parameters(model, state),
    }


def load_adapters(model: Any, load_parts: Callable[[list[str], Mapping[str, Any]], Any], label: str) -> None:
    unfrozen = unfrozen_parameters(model, model.state_dict(keep_vars=True))
    _, _, targets = take_apart({"unfrozen": unfrozen})
    loaded = load_parts(["model", "adapters", "unfrozen"], targets)
    for name, tensors in {adapter_names(model)[0]: loaded["model"], **loaded["adapters"]}.items():
        unexpected_keys = load_adapter_state(model, name, tensors)
        if unexpected_keys:
            raise UsageError(
                what=f"The adapter of {label} has tensors that the model lacks, such as "
                f"{unexpected_keys[0]}. Give the model the peft configuration of the saved run."
            )
