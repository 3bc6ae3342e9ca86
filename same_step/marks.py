"""Marks on a tensor's storage that say whether a replay has its values, and access to its bytes."""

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
_NAN = 0xFF


def storage_of(tensor: Any) -> Any:
    return _UNPATCHED.untyped_storage(tensor)


def level_of(tensor: Any) -> int:
    return int(getattr(storage_of(tensor), "cw_level", CLEAN))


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


def new_hollow(shape: Any, stride: Any, dtype: Any, role: str = "") -> Any:
    """Return a hollow tensor. It is full of NaN, so that a reader whom we don't see gets nothing usable."""
    tensor = torch.empty_strided(shape, stride, dtype=dtype)
    ctypes.memset(_UNPATCHED.data_ptr(tensor), _NAN, storage_of(tensor).nbytes())
    return mark(tensor, HOLLOW, role)


def tensors_in(value: Any) -> list[Any]:
    if isinstance(value, torch.Tensor):
        return [value]
    inner = value.values() if isinstance(value, dict) else value if isinstance(value, (list, tuple)) else ()
    return [tensor for item in inner for tensor in tensors_in(item)]


def bytes_of(tensor: Any) -> memoryview:
    """Return a tensor's bytes in row order. `Tensor.numpy` would make its storage unresizable for good."""
    if not tensor.is_cpu:  # reading its address would crash the rank
        raise TypeError(f"the same-step hook can't read a tensor on {tensor.device}")
    dense = tensor if tensor.is_contiguous() else tensor.detach().contiguous()
    if not dense.nbytes:
        return memoryview(b"")
    array: Any = (ctypes.c_ubyte * dense.nbytes).from_address(_UNPATCHED.data_ptr(dense))
    array.owner = dense
    return memoryview(array).cast("B")


def overwrite(tensor: Any, data: bytes) -> None:
    if data:
        values = torch.frombuffer(bytearray(data), dtype=torch.uint8).view(tensor.dtype)
        tensor.detach().copy_(values.view(tensor.shape))


def checksum(tensor: Any) -> int:
    return zlib.crc32(bytes_of(tensor))
