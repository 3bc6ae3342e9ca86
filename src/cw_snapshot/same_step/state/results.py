"""What a call has produced, as the journal keeps it: tensors and the states of random generators.

To notice quickly that Python's or NumPy's global generator has advanced, the hook compares the memory of
these objects. That depends on how CPython and NumPy lay them out.

A small result is journaled with its values. A large result is journaled only with its shape and type, and
becomes tainted. Its *place*, the offset and layout in its storage, is noted so that `reads_after_step.py` can
still reach the values. `marks.py` lists the `cw_*` attributes of storages.

The terms are defined in `same_step/__init__.py`.
"""

from __future__ import annotations

import ctypes
import importlib
import random
import sys
import weakref
from typing import Any, NamedTuple, TypedDict

import torch

from . import devices, marks

SMALL = 256
"""The most elements of a result whose values are journaled. So a skipped step has its true loss."""
large_results: weakref.WeakSet[Any] = weakref.WeakSet()
"""The storages of the results whose values are not journaled. `cw_step` is the step that made each."""
_placed: weakref.WeakSet[Any] = weakref.WeakSet()
"""The storages for which `note_place` was called, also in a replay."""


class TensorEntry(NamedTuple):
    """A journaled tensor. `data` is None if a replay leaves it hollow."""

    shape: tuple[int, ...]
    stride: tuple[int, ...]
    dtype: Any
    device: Any
    requires_grad: bool
    data: Any


def describe(tensor: Any, step: int, key: Any, *, whole: bool = False) -> TensorEntry:
    """Return a result's entry. One that is not clean, or neither small nor `whole`, becomes tainted.

    :param key: names the result within its step, in every run alike.
    """
    data = None
    fits_journal = whole or tensor.numel() <= SMALL
    if fits_journal and marks.level_of(tensor) == marks.CLEAN:
        data = devices.values_of(tensor)
    else:
        taint(tensor, step)
        note_place(tensor, step, key)
    shape = tuple(tensor.shape)
    return TensorEntry(shape, tensor.stride(), tensor.dtype, tensor.device, tensor.requires_grad, data)


def note_place(tensor: Any, step: int, key: Any) -> None:
    """Note where in its storage a large result of this step is, without keeping the tensor alive."""
    storage = marks.storage_of(tensor)
    if storage.cw_step != step or hasattr(storage, "cw_role"):
        return
    if tensor.is_conj() or tensor.is_neg():  # a view that is rebuilt from the place would lack these flags
        return
    place = tensor.dtype, tensor.storage_offset(), tuple(tensor.shape), tensor.stride()
    keys_by_place = vars(storage).setdefault("cw_places", {})
    keys_by_place.setdefault(place, key)
    _placed.add(storage)


def living_results(step: int) -> list[tuple[Any, dict[Any, Any]]]:
    """Return the storages of a step's large results that still exist, each with its results by key."""
    living = []
    for storage in list(_placed):
        if storage.cw_step < step:
            _placed.discard(storage)
        elif storage.nbytes() and not hasattr(storage, "cw_role"):
            views = {}
            for (dtype, *layout), key in storage.cw_places.items():
                views[key] = torch.empty(0, dtype=dtype, device=storage.device).set_(storage, *layout)
            living.append((storage, views))
    return living


def taint(tensor: Any, step: int) -> None:
    marks.mark(tensor, marks.TAINTED)
    storage = marks.storage_of(tensor)
    vars(storage).setdefault("cw_step", step)
    large_results.add(storage)


def make_clean(storage: Any) -> None:
    """Note that every run has all values of a large result."""
    storage.cw_level = marks.CLEAN
    for storages in (large_results, _placed):
        storages.discard(storage)
    for name in ("cw_step", "cw_places", "cw_of_weights"):
        vars(storage).pop(name, None)


class _SkippedForward(torch.autograd.Function):  # type: ignore[misc]
    """Gives a result a `grad_fn`, because scripts write `loss /= n`, which a leaf forbids."""

    @staticmethod
    def forward(_context: Any, _leaf: Any, hidden: list[Any]) -> Any:
        return hidden[0]

    @staticmethod
    def backward(_context: Any, _gradient: Any) -> Any:
        raise SkippedGraphError("a backward pass runs through a forward pass that was skipped")


class SkippedGraphError(Exception):
    """A real backward pass needs the graph of a forward pass that was skipped."""


def rebuild(entry: TensorEntry, step: int, key: Any, *, with_graph: bool) -> Any:
    """Make a tensor from its entry: with the journaled values, or else hollow. This reverses `describe`."""
    tensor = torch.empty_strided(entry.shape, entry.stride, dtype=entry.dtype, device=entry.device)
    if entry.data is None:
        marks.make_hollow(tensor)
        marks.storage_of(tensor).cw_step = step
        note_place(tensor, step, key)
    else:
        if 0 in entry.stride:  # an expanded tensor's elements share memory, so it can't be overwritten
            tensor = tensor.contiguous()
        marks.overwrite(tensor, entry.data)
    return with_skipped_graph(tensor) if with_graph and entry.requires_grad else tensor


def with_skipped_graph(tensor: Any) -> Any:
    with torch.enable_grad():
        return _SkippedForward.apply(torch.zeros((), requires_grad=True), [tensor])


def _memory_of(instance: Any, kind: type) -> bytes:
    """Return the fields of a native object. `getstate` would take twenty times as long."""
    return ctypes.string_at(id(instance) + object.__basicsize__, kind.__basicsize__ - object.__basicsize__)


class RandomStates(TypedDict, total=False):
    """The states of the global generators that a call has advanced, as the journal keeps them."""

    torch: bytes
    cuda: list[bytes]
    python: tuple[Any, ...]
    numpy: tuple[Any, ...]


class GeneratorReading(NamedTuple):
    """Values that change with the global generators. Those of Python and NumPy can only be compared."""

    torch: bytes
    cuda: list[bytes]
    python: tuple[bytes, float | None]
    numpy: list[bytes]


def read_generators() -> GeneratorReading:
    python_generator: Any = random.random.__self__  # type: ignore[attr-defined]
    native_class = random.Random.__mro__[1]  # `_random.Random`, which holds the state
    numpy = sys.modules.get("numpy.random.mtrand")
    numpy_generators = (numpy._rand, numpy._rand._bit_generator) if numpy else ()
    return GeneratorReading(
        torch=bytes(marks.bytes_of(torch.get_rng_state())),
        cuda=devices.random_states(),
        python=(_memory_of(python_generator, native_class), python_generator.gauss_next),
        numpy=[_memory_of(generator, type(generator)) for generator in numpy_generators],
    )


def changed_random_states(before: GeneratorReading) -> RandomStates:
    """Return the states of the generators that have changed, as values that can be compared and set."""
    now = read_generators()
    changed: RandomStates = {}
    if now.torch != before.torch:
        changed["torch"] = now.torch
    if now.cuda != before.cuda:
        changed["cuda"] = now.cuda
    if now.python != before.python:
        changed["python"] = random.getstate()
    if now.numpy and now.numpy != before.numpy:
        name, keys, *rest = sys.modules["numpy.random"].get_state()
        changed["numpy"] = (name, keys.tobytes(), *rest)
    return changed


def set_random_states(states: RandomStates) -> None:
    if "torch" in states:
        torch.set_rng_state(torch.frombuffer(bytearray(states["torch"]), dtype=torch.uint8))
    if "cuda" in states:
        devices.set_random_states(states["cuda"])
    if "python" in states:
        random.setstate(states["python"])
    if "numpy" in states:
        name, keys, *rest = states["numpy"]
        importlib.import_module("numpy.random").set_state((name, list(memoryview(keys).cast("I")), *rest))
