"""Describes the gradients that a backward pass leaves, and makes placeholders for them in a replay."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch

from . import marks


def taint_gradients(parameters: Sequence[Any], step: int) -> list[tuple[int, Any]]:
    """Mark the gradients as this step's. Return the parameter's position and the layout of each."""
    gradients = []
    for position, parameter in enumerate(parameters):
        gradient = parameter.grad
        if gradient is not None:
            gradients.append((position, _own_layout(gradient, parameter)))
            storage = marks.storage_of(gradient)
            storage.cw_level = marks.TAINTED
            storage.cw_role = "gradient"
            storage.cw_step = step
    return gradients


def _own_layout(gradient: Any, parameter: Any) -> Any:
    """Return a gradient's placements and local shape; None if it is placed like its parameter.

    Tensor parallelism leaves some gradients replicated or partial. That decides how their norms add up.
    """
    if type(gradient) is torch.Tensor or marks.local(gradient) is gradient:
        return None
    if gradient.placements == parameter.placements:
        return None
    return tuple(gradient.placements), tuple(marks.local(gradient).shape)


def hollow_gradient(parameter: Any, layout: Any) -> Any:
    if layout is None:
        return marks.make_hollow(torch.empty_like(parameter), "gradient")
    placements, local_shape = layout
    part = marks.make_hollow(marks.local(parameter).new_empty(local_shape), "gradient")
    global_layout = {"shape": parameter.shape, "stride": parameter.stride()}
    return type(parameter).from_local(
        part, parameter.device_mesh, placements, run_check=False, **global_layout
    )
