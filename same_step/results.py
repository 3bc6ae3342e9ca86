"""What a call has produced, as the journal keeps it: tensors and the states of random generators."""

from __future__ import annotations

import random
import sys
import weakref
from typing import Any, NamedTuple

import torch

from . import marks

SMALL = 256
"""The most elements of a result whose values are journaled. So a skipped step has its true loss."""
large_results: weakref.WeakSet[Any] = weakref.WeakSet()
"""The storages of the results whose values are not journaled. `cw_step` is the step that made each."""


class TensorEntry(NamedTuple):
    """A journaled tensor. `data` is None if a replay leaves it hollow."""

    shape: tuple[int, ...]
    stride: tuple[int, ...]
    dtype: Any
    requires_grad: bool
    data: bytes | None


def describe(tensor: Any, step: int) -> TensorEntry:
    """Return a result's entry. One that is not small and clean becomes tainted."""
    data = None
    if tensor.numel() <= SMALL and marks.level_of(tensor) == marks.CLEAN:
        data = bytes(marks.bytes_of(tensor))
    else:
        storage = marks.storage_of(marks.mark(tensor, marks.TAINTED))
        vars(storage).setdefault("cw_step", step)
        large_results.add(storage)
    return TensorEntry(tuple(tensor.shape), tensor.stride(), tensor.dtype, tensor.requires_grad, data)


class _SkippedForward(torch.autograd.Function):  # type: ignore[misc]
    """Gives a result a `grad_fn`, because scripts write `loss /= n`, which a leaf forbids."""

    @staticmethod
    def forward(_context: Any, _leaf: Any, hidden: list[Any]) -> Any:
        return hidden[0]

    @staticmethod
    def backward(_context: Any, _gradient: Any) -> Any:
        raise RuntimeError("a backward pass runs through a forward pass that was skipped")


def rebuild(entry: TensorEntry, *, with_graph: bool) -> Any:
    if entry.data is None:
        tensor = marks.new_hollow(entry.shape, entry.stride, entry.dtype)
    else:
        tensor = torch.empty_strided(entry.shape, entry.stride, dtype=entry.dtype)
        marks.overwrite(tensor, entry.data)
    if with_graph and entry.requires_grad:
        return _SkippedForward.apply(torch.zeros((), requires_grad=True), [tensor])
    return tensor


def random_states() -> dict[str, Any]:
    """Return the states of the process's global generators, as values that can be compared."""
    states = {"torch": bytes(marks.bytes_of(torch.get_rng_state())), "python": random.getstate()}
    if numpy := sys.modules.get("numpy.random"):
        name, keys, *rest = numpy.get_state()
        states["numpy"] = (name, tuple(keys.tolist()), *rest)
    return states


def changed_random_states(before: dict[str, Any]) -> dict[str, Any]:
    return {name: state for name, state in random_states().items() if before.get(name) != state}


def set_random_states(states: dict[str, Any]) -> None:
    if "torch" in states:
        torch.set_rng_state(torch.frombuffer(bytearray(states["torch"]), dtype=torch.uint8))
    if "python" in states:
        random.setstate(states["python"])
    if "numpy" in states:
        sys.modules["numpy.random"].set_state(states["numpy"])
