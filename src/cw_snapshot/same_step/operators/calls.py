"""Classifies torch's operators by their effects, and wraps one call of an operator."""

from __future__ import annotations

import functools
import re
from typing import Any, NamedTuple

import torch

from ..readers import collectives
from ..state import marks

_OF_SHAPE = re.compile(
    r"aten\.(new_(empty|empty_strided|zeros|ones|full)|(empty|zeros|ones|full|rand|randn|randint)_like)\."
)
"""Operators that read only the shape, type and device of their first argument."""
PURE = ""
"""The kind of an operator whose results depend on its inputs alone."""


class _OperatorTraits(NamedTuple):
    name: str
    kind: str
    """`view`, `random`, `collective`, `opaque` if its effects are unknown, or `PURE`."""
    written_arguments: list[tuple[int, str]]
    """The position and name of each argument that it writes."""


class OperatorCall:
    """One call of an operator. It remembers its outcome, so that an error of the hook's never repeats it."""

    def __init__(self, operator: Any, args: Any, keywords: Any) -> None:
        self.operator = operator
        self.args = args
        self.keywords = keywords
        self.error: Exception | None = None
        self._results: list[Any] = []

    def __call__(self) -> Any:
        try:
            self._results.append(self.operator(*self.args, **self.keywords))
        except Exception as error:
            self.error = error
            raise
        return self._results[-1]

    def outcome(self) -> Any:
        """Return the operator's result or raise its error. Call it first if it has not run yet."""
        if self.error is None:
            return self._results[-1] if self._results else self()
        try:
            raise self.error
        finally:
            self.error = None  # its traceback leads back here, and would keep the tensors alive

    def written(self) -> list[Any]:
        """Return the tensors that the operator writes in place."""
        args = self.args
        written_arguments = traits_of(self.operator).written_arguments
        return marks.tensors_in(
            [
                args[position] if position < len(args) else self.keywords.get(name)
                for position, name in written_arguments
            ]
        )


@functools.cache
def traits_of(operator: Any) -> _OperatorTraits:
    """Classify an operator by its schema and tags."""
    name = str(operator)
    if not isinstance(operator, torch._ops.OpOverload):
        return _OperatorTraits(name, "opaque", [])
    writes = [
        (position, argument.name)
        for position, argument in enumerate(operator._schema.arguments)
        if argument.alias_info and argument.alias_info.is_write
    ]
    reads_no_values = operator.is_view or torch.Tag.inplace_view in operator.tags or "record_stream" in name
    if reads_no_values:
        return _OperatorTraits(name, "view", writes)
    if operator.namespace == "c10d":  # their schemas don't say that they write their first argument
        writes = [(0, "")]
    if collectives.is_collective(operator):
        return _OperatorTraits(name, "collective", writes)
    if "c10d" in operator.namespace:
        is_wait = operator._schema.name.endswith(("::wait_tensor", "::_wrap_tensor_autograd"))
        return _OperatorTraits(name, "view" if is_wait else "opaque", writes)
    is_random = torch.Tag.nondeterministic_seeded in operator.tags
    return _OperatorTraits(name, "random" if is_random else PURE, writes)


@functools.cache
def reads_only_shape(name: str) -> bool:
    return bool(_OF_SHAPE.match(name))
