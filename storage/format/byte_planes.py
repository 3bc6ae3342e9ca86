"""Byte planes: a chunk of numbers, rearranged so that the n-th bytes of all numbers lie together, as plane n.

The floating-point numbers of a tensor have similar exponents and random fractions. While these bytes are
interleaved, a compressor gains little. The plane of the highest bytes, which hold the exponents, shrinks to
less than half. The other planes are stored uncompressed, so a take and a restore only copy most bytes of a
tensor.

A chunk of numbers of 2 or 4 bytes is stored as:

    sizes    stored bytes of each plane, 4 bytes each, the plane of the lowest bytes first
    planes   one after the other: zstd if shorter than the plane, else raw

storage_c/decode.c turns this back into the chunk.
"""

from __future__ import annotations

import ctypes
import struct

import numpy as np
from numpy.typing import NDArray

from cw_snapshot.storage.format.native import LIBRARY, address
from cw_snapshot.storage.pages import Bytes

Planes = NDArray[np.uint8]
"""A chunk of numbers, split into byte planes: row n of the array holds the n-th byte of every number."""

_SIZES = {width: struct.Struct(f"<{width}I") for width in (2, 4)}


_SPLIT = {2: LIBRARY.cw_split_2, 4: LIBRARY.cw_split_4}
for _split in _SPLIT.values():
    _split.argtypes = [ctypes.c_void_p, ctypes.c_void_p, ctypes.c_size_t]


def split(data: Bytes, width: int, room: NDArray[np.uint8] | None = None) -> Planes:
    """Split `data`, which consists of whole numbers of `width` bytes each, into byte planes: plane n holds
    the n-th byte of every number.

    :param room: a buffer at least as large as `data` for the result; allocated if None.
    """
    planes = np.empty(len(data), np.uint8) if room is None else room[: len(data)]
    planes = planes.reshape(width, -1)
    _SPLIT[width](address(data), planes.ctypes.data, planes.shape[1])
    return planes


def join(lower: Planes, highest: Bytes, target: memoryview) -> memoryview:
    """Write a chunk's byte planes (plane n holds the n-th byte of every number) to the beginning of `target`
    in their stored form: a header with their sizes, then the planes. Return a view of what was written.

    :param lower: all planes but that of the highest bytes, uncompressed.
    :param highest: the plane of the highest bytes, compressed. Compression must have saved more bytes than
        the header needs, so that the result is shorter than the chunk.
    """
    sizes = _SIZES[len(lower) + 1]
    sizes.pack_into(target, 0, *map(len, lower), len(highest))
    middle = sizes.size + lower.size
    target[sizes.size : middle] = lower.reshape(-1).data
    end = middle + len(highest)
    target[middle:end] = highest
    return target[:end]
