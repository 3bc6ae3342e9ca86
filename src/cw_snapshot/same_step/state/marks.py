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
_NO_DISPATCH = torch.Tensor.__torch_dispatch__
_NAN = 0xFF
_MEMORY = ctypes.c_ubyte * (1 << 46)
"""Longer than any tensor: ctypes would make a class for each length."""


def local(tensor: Any) -> Any:
    """Return this rank's part of a DTensor, and any other tensor as it is."""
    return getattr(tensor, "_local_tensor", tensor)


def is_plain(tensor: Any) -> bool:
    """Tell whether a tensor's values are simply the bytes of its storage."""
    return type(tensor).__torch_dispatch__ is _NO_DISPATCH and not (
        tensor.layout is not torch.strided or tensor.is_meta or tensor.is_nested or tensor.is_quantized
    )


def storage_of(tensor: Any) -> Any:
    """Return what carries a tensor's marks: its storage, or the tensor itself if it has none."""
    try:
        return _UNPATCHED.untyped_storage(getattr(tensor, "_local_tensor", tensor))
    except RuntimeError:
        return tensor


def level_of(tensor: Any) -> int:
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
    storage_of(tensor).fill_(_NAN)
    return mark(tensor, HOLLOW, role)


def tensors_in(value: Any) -> list[Any]:
    if isinstance(value, torch.Tensor):
        return [value]
    inner = value.values() if isinstance(value, dict) else value if isinstance(value, (list, tuple)) else ()
    return [tensor for item in inner for tensor in tensors_in(item)]


def bytes_of(tensor: Any) -> memoryview:
    """Return a tensor's bytes in row order. This waits for its device.

    `Tensor.numpy` would make its storage unresizable for good.

    :raises TypeError: it is sparse, or of a class with its own operators.
    """
    dense = local(tensor)
    if not is_plain(dense):  # reading its address could crash the rank
        raise TypeError(f"a {type(dense).__name__} with layout {dense.layout} has no plain bytes")
    if not (dense.is_cpu and dense.is_contiguous()) or dense.is_conj() or dense.is_neg():
        dense = dense.detach().resolve_conj().resolve_neg().contiguous().cpu()
    if not dense.nbytes:
        return memoryview(b"")
    address = _UNPATCHED.data_ptr(dense)
    if not address:
        raise TypeError("a tensor's memory has been freed")
    array: Any = _MEMORY.from_address(address)
    array.owner = dense
    return memoryview(array).cast("B")[: dense.nbytes]


def as_bytes(tensor: Any) -> Any:
    """Return a tensor's bytes in row order, as a tensor on the same device.

    :raises TypeError: it has no plain bytes, or its memory has been freed.
    """
    dense = local(tensor).detach()
    if not is_plain(dense) or (dense.nbytes and not _UNPATCHED.data_ptr(dense)):
        raise TypeError(f"a {type(dense).__name__} with layout {dense.layout} has no plain bytes")
    dense = dense.resolve_conj().resolve_neg().contiguous()
    return dense.as_strided((dense.numel(),), (1,)).view(torch.uint8)


def memory_at(address: int, size: int) -> memoryview:
    return memoryview(_MEMORY.from_address(address)).cast("B")[:size]


def part_of(tensor: Any, begin: int, count: int) -> memoryview | None:
    """Return the bytes of some elements of a host tensor, which must outlive them. None if it has gaps."""
    if not (tensor.is_contiguous() and (address := _UNPATCHED.data_ptr(tensor))):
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
