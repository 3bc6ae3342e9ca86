"""Keeps the gradients of skipped steps from passing for computed ones.

After a death, a replay skips most lost steps and computes the last ones. A skipped backward pass leaves
hollow gradients: placeholders without values. Those that the script has not cleared, such as those of a GAN's
other model, are still there in the computed steps. Whatever is added to them is just as meaningless.

The terms are defined in `same_step/__init__.py`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from . import marks


class StaleGradients:
    """The gradients that are hollow before a region, which is a call such as a backward pass or a clipping.
    If the script uses them later, the replay is refused.
    """

    def __init__(self, parameters: Sequence[Any]) -> None:
        self._parameters = [
            parameter
            for parameter in parameters
            if parameter.grad is not None and marks.level_of(parameter.grad) == marks.HOLLOW
        ]
        self.tensors = [parameter.grad for parameter in self._parameters]
        self._versions = [gradient._version for gradient in self.tensors]

    def written(self) -> list[Any]:
        """Return the gradients that the region may have written, to show whether a clipping has used any.

        torch counts a tensor's writes in `_version`. All DTensors are returned, since theirs may miss some.
        """
        pairs = zip(self.tensors, self._versions)
        return [
            gradient for gradient, version in pairs if gradient._version != version or _is_dtensor(gradient)
        ]

    def keep_hollow(self, *, accumulated: bool) -> None:
        """Mark the gradients as hollow again, since recording a backward pass marks them as having values.

        :param accumulated: the region may have put the sum with an old gradient into a new tensor.
        """
        for parameter, old_gradient in zip(self._parameters, self.tensors):
            marks.mark(old_gradient, marks.HOLLOW)
            if accumulated and parameter.grad is not None:
                marks.mark(parameter.grad, marks.HOLLOW)


def _is_dtensor(tensor: Any) -> bool:
    return marks.local(tensor) is not tensor
