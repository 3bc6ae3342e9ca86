"""The hollow gradients that a replay's real steps still meet, such as those of a GAN's other model.

A skipped backward pass leaves hollow gradients: placeholders without values. They stay until the script
clears them, and whatever is added to them is just as meaningless.

The terms are defined in `same_step/__init__.py`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from . import marks


class StaleGradients:
    """The hollow gradients before a region. If the script uses them later, the replay is refused."""

    def __init__(self, parameters: Sequence[Any]) -> None:
        self._parameters = [
            parameter
            for parameter in parameters
            if parameter.grad is not None and marks.level_of(parameter.grad) == marks.HOLLOW
        ]
        self.tensors = [parameter.grad for parameter in self._parameters]
        self._versions = [gradient._version for gradient in self.tensors]

    def written(self) -> list[Any]:
        """Return the gradients that the region may have written.

        All DTensors count, since their versions do not always tell.
        """
        pairs = zip(self.tensors, self._versions)
        return [
            gradient
            for gradient, version in pairs
            if gradient._version != version or marks.local(gradient) is not gradient
        ]

    def keep_hollow(self, *, accumulated: bool) -> None:
        """Mark the gradients as hollow again after the region.

        :param accumulated: the region may have put the sum with an old gradient into a new tensor.
        """
        for parameter, old_gradient in zip(self._parameters, self.tensors):
            marks.mark(old_gradient, marks.HOLLOW)
            if accumulated and parameter.grad is not None:
                marks.mark(parameter.grad, marks.HOLLOW)
