"""Checksums of samples of each parameter, which show whether two ranks are replicas.

Each step covers another slice of the gradient (1/4096 of it, at least 256 elements), and every eighth step a
slice of the weight and its optimizer state too. Successive slices lie far apart, so that a few steps sample
all parts of a tensor.
"""

from __future__ import annotations

import functools
import math
import zlib
from collections.abc import Mapping, Sequence
from typing import Any, Callable

import torch

from .. import devices, marks

_LEAST_SLICE = 256
"""The fewest elements in a slice."""
_SLICES = 4096
"""A large tensor has about this many slices. Each step's fingerprint covers another slice."""
_GOLDEN_SECTION = (math.sqrt(5) - 1) / 2
_STATE_SAMPLED_EVERY = 8
"""A fingerprint covers a weight and its optimizer state only once in so many steps.

Each step covers the gradients, and equal gradients keep the rest equal.
"""


def sampled_fingerprints(
    parameters: Sequence[Any],
    state_of: Callable[[Any], Mapping[str, Any]],
    step: int,
    *,
    of_all: bool,
    spread: bool,
) -> list[int]:
    """Return a checksum for each parameter, of a slice of its gradient and at times of its state.

    :param state_of: gives a parameter's weight and optimizer state.
    :param of_all: sample the state of all parameters, and not only of those whose turn it is.
    :param spread: whether the slices of successive steps lie far apart. All ranks must choose alike.
    """
    sampled = []
    for position, parameter in enumerate(parameters):
        gradient = parameter.grad
        if gradient is not None:
            sampled.append((position, gradient))
    due_positions = (
        range(len(parameters))
        if of_all
        else range(-step % _STATE_SAMPLED_EVERY, len(parameters), _STATE_SAMPLED_EVERY)
    )
    for position in due_positions:
        parts = state_of(parameters[position]).values()
        sampled += [(position, part) for part in parts if isinstance(part, torch.Tensor)]

    # Without the second term, a weight would miss most of its slices if their number were a multiple of
    # `_STATE_SAMPLED_EVERY`.
    slice_number = step + step // _STATE_SAMPLED_EVERY
    slices = _slices([marks.local(tensor) for _, tensor in sampled], slice_number, spread=spread)
    fingerprints = [0] * len(parameters)
    for (position, _), slice_bytes in zip(sampled, slices):
        fingerprints[position] = zlib.crc32(slice_bytes, fingerprints[position])

    return fingerprints


@functools.cache
def _slicing(count: int) -> tuple[int, int, int]:
    """Divide `count` elements into slices. Return their size, their number, and the stride from step to step.

    The stride is the golden section of the number, so a few steps sample all parts of a tensor, such as each
    of its experts. Stride and number have no common divisor, so each slice has its turn.
    """
    size = max(_LEAST_SLICE, count // _SLICES)
    slices = (count + size - 1) // size
    stride = round(slices * _GOLDEN_SECTION)
    while math.gcd(stride, slices) > 1:
        stride += 1
    return size, slices, stride


def _slices(tensors: list[Any], number: int, *, spread: bool) -> list[Any]:
    """Return the bytes of each tensor's slice of this number. On the host, that needs no operator."""
    slices: list[Any] = []
    to_gather = {}
    for tensor in tensors:
        if tensor.is_sparse:
            raise TypeError("a gradient is sparse")
        count = tensor.numel()
        begin = 0
        size = count
        if count > _LEAST_SLICE:
            size, slice_count, stride = _slicing(count)
            slice_index = (number * stride if spread else number) % slice_count
            begin = min(slice_index * size, count - size)
        slice_bytes = marks.part_of(tensor, begin, size) if devices.on_host(tensor) else None
        if slice_bytes is None:
            to_gather[len(slices)] = tensor, begin, size
        slices.append(slice_bytes)

    # The slices that can't be read in place are copied together.
    with torch.no_grad():
        views = [_view(tensor, begin, size) for tensor, begin, size in to_gather.values()]
        for position, slice_bytes in zip(to_gather, devices.gather(views)):
            slices[position] = slice_bytes
    return slices


def _view(tensor: Any, begin: int, size: int) -> Any:
    """Return a slice of a tensor's memory, or its first elements if its layout does not allow that."""
    can_slice_memory = tensor.is_contiguous() or (size < tensor.numel() and 0 not in tensor.stride())
    if can_slice_memory:
        return tensor.as_strided((size,), (1,), tensor.storage_offset() + begin)
    return tensor.reshape(-1)[:_LEAST_SLICE]
