"""Finds the parameters and the state in torch's optimizers."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import torch


def parameters_of(optimizer: Any) -> Iterator[Any]:
    for group in optimizer.param_groups:
        yield from group["params"]


def places_of(optimizers: Sequence[Any], parameter: Any) -> Iterator[tuple[str, Any, Any]]:
    """Yield the name, the dict and the key of each part of a parameter's optimizer state.

    State that belongs to no parameter goes with its optimizer's first one.
    """
    for number, optimizer in enumerate(optimizers):
        parameter_state = optimizer.state.get(parameter, {})
        yield from ((f"{number}.{key}", parameter_state, key) for key in parameter_state)
        first_parameter = next(parameters_of(optimizer), None)
        if parameter is not first_parameter:
            continue
        for key, value in optimizer.state.items():
            if torch.is_tensor(key):
                continue
            if isinstance(value, dict):
                yield from ((f"{number}.state[{key!r}][{inner!r}]", value, inner) for inner in value)
            else:
                yield f"{number}.state[{key!r}]", optimizer.state, key


def state_values(optimizers: Sequence[Any]) -> list[Any]:
    """Return the tensors and scalars in the `state` of all optimizers."""
    values: list[Any] = []
    for optimizer in optimizers:
        for entry in optimizer.state.values():
            values.extend(entry.values() if isinstance(entry, dict) else (entry,))
    return values
