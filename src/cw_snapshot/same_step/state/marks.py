"""Marks on a tensor's storage that say whether a replay has its values, and access to its bytes.

The marks are attributes of the storage, so all views of a tensor share them. Several modules set them:

    cw_level        `CLEAN`, `TAINTED` or `HOLLOW`
    cw_role         `state` (weights, their averages, optimizer state), `buffer` or `gradient`
    cw_step         the step that has made this large result or gradient
    cw_places       where that step's results lie in the storage
    cw_recorded     that step's record has the values
    cw_cleared      the last step in which the glue has zeroed it
    cw_of_weights   it comes from the weights, and not from gradients or activations
    cw_is_average   it is a moving average
    cw_kept         `KeptTensors` follows it
    cw_writes       the number of writes that the hook has seen
    cw_lent         a NumPy array shares its memory
    cw_was_written  it is state that the glue has written
    cw_is_swapped   the glue has written it both before and after a region in one step

The terms are defined in `same_step/__init__.py`.
"""

from __future__ import annotations

import ctypes
import weakref
import zlib
from typing import Any

import torch

CLEAN, TAINTED, HOLLOW = range(3)
"""A replay computes a clean storage. A tainted one comes from the weights, so a replay would lack it. A
hollow one is what a replay has in its place.
"""
hollow_storages: weakref.WeakSet[Any] = weakref.WeakSet()
_UNPATCHED = torch._C.TensorBase
"""Has the methods of a tensor without the hook's own wrappers."""
_NO_DISPATCH = torch.Tensor.__torch_dispatch__
_NAN_BYTE = 0xFF
"""A float whose bytes all have this value is NaN."""
_MEMORY = ctypes.c_ubyte * (1 << 46)
"""One array type for all tensors, whose views are cut to size: ctypes would make a class for each length."""


def local(tensor: Any) -> Any:
    """Return this rank's part of a DTensor, and any other tensor as it is."""
    return getattr(tensor, "_local_tensor", tensor)


def is_plain(tensor: Any) -> bool:
    """Tell whether a tensor's values are simply the bytes of its storage."""
    if type(tensor).__torch_dispatch__ is not _NO_DISPATCH:  # a subclass with its own operators
        return False
    if tensor.layout is not torch.strided:
        return False
    return not (tensor.is_meta or tensor.is_nested or tensor.is_quantized)


def storage_of(tensor: Any) -> Any:
    """Return what carries a tensor's marks: its storage, or the tensor itself if it has none."""
    try:
        return _UNPATCHED.untyped_storage(getattr(tensor, "_local_tensor", tensor))
    except RuntimeError:
        return tensor


def level_of(tensor: Any) -> int:
    """Return `CLEAN`, `TAINTED` or `HOLLOW`. `CLEAN` is 0, so callers also use this as "is not clean"."""
    level: int = getattr(storage_of(tensor), "cw_level", CLEAN)
    return level


def role_of(tensor: Any) -> str:
    """Return `state`, `buffer` or `gradient` for a tensor of the training, and "" for any other."""
    return str(getattr(storage_of(tensor), "cw_role", ""))


def mark(tensor: Any, level: int, role: str = "") -> Any:
    storage = storage_of(tensor)
    storage.cw_level = level
    if role:
        storage.cw_role = role
    if level == HOLLOW:
        hollow_storages.add(storage)
    return tensor


def make_hollow(tensor: Any, role: str = "") -> Any:
    """Fill a new tensor with NaN, so that a reader whom we don't see gets nothing usable, and mark it."""
    storage_of(tensor).fill_(_NAN_BYTE)
    return mark(tensor, HOLLOW, role)


def tensors_in(value: Any) -> list[Any]:
    """Return the tensors in nested dicts, lists and tuples."""
    if isinstance(value, torch.Tensor):
        return [value]
    if isinstance(value, dict):
        return [tensor for child in value.values() for tensor in tensors_in(child)]
    if isinstance(value, (list, tuple)):
        return [tensor for child in value for tensor in tensors_in(child)]
    return []


def bytes_of(tensor: Any) -> memoryview:
    """Return a tensor's bytes in row order. This waits for its device.

    `Tensor.numpy` would make its storage unresizable for good.

    :raises TypeError: it is sparse, or of a class with its own operators.
    """
    dense = local(tensor)
    if not is_plain(dense):  # reading its address could crash the rank
        raise TypeError(f"a {type(dense).__name__} with layout {dense.layout} has no plain bytes")
    is_readable_in_place = (
        dense.is_cpu and dense.is_contiguous() and not dense.is_conj() and not dense.is_neg()
    )
    if not is_readable_in_place:
        dense = dense.detach().resolve_conj().resolve_neg().contiguous().cpu()
    if not dense.nbytes:
        return memoryview(b"")
    address = _UNPATCHED.data_ptr(dense)
    if not address:
        raise TypeError("a tensor's memory has been freed")
    array: Any = _MEMORY.from_address(address)
    array.owner = dense  # the view keeps the array alive, and so the tensor's memory
    return memoryview(array).cast("B")[: dense.nbytes]


def as_bytes(tensor: Any) -> Any:
    """Return a tensor's bytes in row order, as a tensor on the same device.

    :raises TypeError: it has no plain bytes, or its memory has been freed.
    """
    dense = local(tensor).detach()
    has_bytes = is_plain(dense) and (not dense.nbytes or _UNPATCHED.data_ptr(dense))
    if not has_bytes:
        raise TypeError(f"a {type(dense).__name__} with layout {dense.layout} has no plain bytes")
    dense = dense.resolve_conj().resolve_neg().contiguous()
    return dense.as_strided(size=(dense.numel(),), stride=(1,)).view(torch.uint8)


def memory_at(address: int, size: int) -> memoryview:
    return memoryview(_MEMORY.from_address(address)).cast("B")[:size]


def part_of(tensor: Any, begin: int, count: int) -> memoryview | None:
    """Return the bytes of some elements of a host tensor, which must outlive them. None if it has gaps."""
    if not tensor.is_contiguous():
        return None
    address = _UNPATCHED.data_ptr(tensor)
    if not address:
        return None
    width = tensor.element_size()
    return memoryview(_MEMORY.from_address(address))[begin * width : (begin + count) * width]


def overwrite(tensor: Any, data: bytes) -> None:
    if data:
        target = local(tensor).data
        values = torch.frombuffer(bytearray(data), dtype=torch.uint8).view(target.dtype)
        with torch.inference_mode(target.is_inference()):
            target.copy_(values.view(target.shape))


def checksum(tensor: Any) -> int:
    return zlib.crc32(bytes_of(tensor))
