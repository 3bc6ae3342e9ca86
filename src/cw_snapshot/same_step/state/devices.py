"""Reads tensors on any device, and waits for a GPU as seldom as possible. All that is special to CUDA.

The same-step hook records values and checksums of tensors in every step, as *notes* in its journal. The
*mirror* copies a rank's whole state to host memory. After a peer's death, the script's CUDA streams may hang
in a collective for ever, so the weights are then read on other streams (docs/internals/same-step.md).
"""

from __future__ import annotations

import zlib
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import cache
from typing import Any

import torch

from . import marks

_WORD_BYTES = 8
_ROW_WORDS = 1021
_WHOLE_BYTES = 1 << 16
"""Up to this size a checksum reads a tensor's bytes. Above it, it reads the sums of rows of words."""
_PINNED_FOR_ALL_GPUS = 1
"""cudaHostRegisterPortable."""


def on_host(tensor: Any) -> bool:
    return bool(tensor.is_cpu)


class _QueuedCopy:
    """A tensor's bytes, or their checksum, on the way from a GPU. Pickling or comparing it waits for them."""

    def __init__(self, tensor: Any, *, summed: bool) -> None:
        self._copy = tensor.detach().to("cpu", non_blocking=True, copy=True)
        self._summed = summed
        self._done = torch.cuda.current_stream(tensor.device).record_event()

    def _value(self) -> Any:
        self._done.synchronize()
        return marks.checksum(self._copy) if self._summed else bytes(marks.bytes_of(self._copy))

    def __reduce__(self) -> tuple[Any, ...]:
        value = self._value()
        return type(value), (value,)

    def __eq__(self, other: object) -> bool:
        return bool(self._value() == other)  # another copy compares itself with the value in turn


def has_arrived(note: Any) -> bool:
    """Tell whether a note can be pickled at once. A copy behind a hanging collective never arrives."""
    if isinstance(note, _QueuedCopy):
        return bool(note._done.query())
    return not isinstance(note, (list, tuple)) or all(map(has_arrived, note))


def values_of(tensor: Any) -> Any:
    """Return a tensor's present bytes. On a GPU, return a `_QueuedCopy`, which pickles and compares alike."""
    return bytes(marks.bytes_of(tensor)) if on_host(tensor) else _QueuedCopy(tensor, summed=False)


def checksum_of(tensor: Any) -> Any:
    """Return a checksum, on a GPU as a `_QueuedCopy`. A large tensor is first summed on its device."""
    tensor = marks.local(tensor)
    if tensor.nbytes > _WHOLE_BYTES:
        raw = tensor.detach().resolve_conj().resolve_neg().contiguous().view(-1).view(torch.uint8)
        if raw.storage_offset() % _WORD_BYTES:  # a view as int64 must be aligned
            raw = raw.clone()
        rows_end = len(raw) - len(raw) % (_WORD_BYTES * _ROW_WORDS)
        sums = raw[:rows_end].view(torch.int64).view(-1, _ROW_WORDS).sum(1)
        tensor = torch.cat([sums.view(torch.uint8), raw[rows_end:]])
    return zlib.crc32(marks.bytes_of(tensor)) if on_host(tensor) else _QueuedCopy(tensor, summed=True)


def gather(rows: Sequence[Any]) -> list[memoryview]:
    """Return the bytes of many small tensors of one dimension, with one copy for each device and type."""
    groups: dict[tuple[int, Any], list[int]] = {}
    for index, row in enumerate(rows):
        groups.setdefault((row.get_device(), row.dtype), []).append(index)
    row_bytes = [memoryview(b"")] * len(rows)
    for indexes in groups.values():
        joined = marks.bytes_of(torch.cat([rows[index] for index in indexes]))
        begin = 0
        for index in indexes:
            end = begin + rows[index].nbytes
            row_bytes[index] = joined[begin:end]
            begin = end
    return row_bytes


def samples(tensors: Sequence[Any], most: int) -> list[memoryview]:
    """Return the bytes of up to `most` elements of each tensor, spread evenly over its memory."""
    rows = []
    for tensor in tensors:
        span = 1 + sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride()))
        distance = (span + most - 1) // most
        count = (span + distance - 1) // distance
        rows.append(tensor.detach().as_strided((count,), (distance,)))
    return gather(rows)


def _gpus(tensors: Sequence[Any]) -> set[Any]:
    return (
        {tensor.device for tensor in tensors if not on_host(tensor)} if torch.cuda.is_initialized() else set()
    )


def wait_for_streams(tensors: Sequence[Any]) -> None:
    """Wait for the current streams, so that no write of these is ever queued behind a hanging collective."""
    for device in _gpus(tensors):
        torch.cuda.current_stream(device).synchronize()


def mark_streams(tensors: Sequence[Any]) -> list[Any]:
    """Return events that follow all that is queued for these tensors so far."""
    return [torch.cuda.current_stream(device).record_event() for device in _gpus(tensors)]


@contextmanager
def own_streams(tensors: Sequence[Any], after: Sequence[Any]) -> Iterator[None]:
    """Work on new streams once the events `after` have passed: the script's may hang in a collective."""
    for event in after:
        event.synchronize()
    with ExitStack() as stack:
        for device in _gpus(tensors):
            stack.enter_context(torch.cuda.stream(torch.cuda.Stream(device)))
        yield
        wait_for_streams(tensors)


@cache
def copy_stream(device: Any) -> Any:
    """Return the stream for the mirror's copies. torch hands out the streams of a small pool in turn, so a
    new one for each copy would soon be NCCL's or FSDP's, and would hold up the forward pass.
    """
    return torch.cuda.Stream(device)


@contextmanager
def copying(tensors: Sequence[Any]) -> Iterator[list[Any]]:
    """Read these tensors on other streams, after all that is queued for them. Afterwards the yielded list has
    the events that follow those reads.
    """
    streams = {device: copy_stream(device) for device in _gpus(tensors)}
    events: list[Any] = []
    with ExitStack() as stack:
        for device, stream in streams.items():
            stream.wait_stream(torch.cuda.current_stream(device))
            stack.enter_context(torch.cuda.stream(stream))
        yield events
    events += [stream.record_event() for stream in streams.values()]


def gpu_of(tensors: Sequence[Any]) -> Any:
    """Return a GPU that has some of these tensors, or None."""
    return next(iter(_gpus(tensors)), None)


def pin(address: int, size: int, gpu: Any) -> bool:
    """Pin memory, so that copies from a GPU don't hold up the host. Return whether the driver has agreed."""
    with torch.cuda.device(gpu):
        return not int(torch.cuda.cudart().cudaHostRegister(address, size, _PINNED_FOR_ALL_GPUS))


def unpin(address: int, gpu: Any) -> None:
    with torch.cuda.device(gpu):
        torch.cuda.cudart().cudaHostUnregister(address)


def random_states() -> list[bytes]:
    """Return the state of each GPU's generator, which is on the host. This never initializes CUDA."""
    states = torch.cuda.get_rng_state_all() if torch.cuda.is_initialized() else []
    return [bytes(marks.bytes_of(state)) for state in states]


def set_random_states(states: Sequence[bytes]) -> None:
    torch.cuda.set_rng_state_all([torch.frombuffer(bytearray(state), dtype=torch.uint8) for state in states])
