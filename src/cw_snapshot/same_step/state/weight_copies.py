"""Copies of the parameters that regions write, as `forward` does with a momentum encoder.

A rescue may find such a parameter before, within or after the next step's write, and the replay makes that
write again. So a rescue saves the copy, which is from the end of the last step.

The copies are on the host. The fingerprints of these parameters cover every element.

The terms are defined in `same_step/__init__.py`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch

from . import devices, marks

MOST_BYTES = 2 << 30


class WeightCopies:
    """The copies are in host memory, since a job may need all of its GPU's."""

    def __init__(self) -> None:
        self._pairs: dict[int, tuple[Any, Any]] = {}
        """Each parameter with its copy, by the parameter's id."""

    def __contains__(self, parameter: Any) -> bool:
        return id(parameter) in self._pairs

    def add(self, parameters: Sequence[Any]) -> None:
        """Copy these too from the next `renew` on, unless all copies would exceed `MOST_BYTES`."""
        new_parameters = [parameter for parameter in parameters if parameter not in self]
        if sum(marks.local(tensor).nbytes for tensor in (*new_parameters, *self.tensors())) > MOST_BYTES:
            return
        # A tensor that is made in inference mode could not be written outside of it.
        with torch.inference_mode(mode=False):
            for parameter in new_parameters:
                part = marks.local(parameter)
                copy = torch.empty(part.shape, dtype=part.dtype, device="cpu", pin_memory=part.is_cuda)
                self._pairs[id(parameter)] = parameter, copy

    def fits(self, parameter: Any) -> bool:
        """Tell whether a parameter has a copy, and still has its shape and type."""
        part = marks.local(parameter)
        copy = self.of(parameter)
        return parameter in self and (part.shape, part.dtype) == (copy.shape, copy.dtype)

    def renew(self) -> None:
        for parameter, copy in self._pairs.values():
            copy.copy_(marks.local(parameter).detach(), non_blocking=True)
        devices.wait_for_streams([parameter for parameter, _ in self._pairs.values()])

    def of(self, parameter: Any) -> Any:
        """Return the tensor that has a parameter's values after the last step."""
        return self._pairs[id(parameter)][1] if parameter in self else parameter

    def tensors(self) -> list[Any]:
        return [copy for _, copy in self._pairs.values()]
