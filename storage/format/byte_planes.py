"""Byte planes: a chunk of numbers, rearranged so that the n-th bytes of all numbers lie together.

Floating-point numbers of a tensor have similar exponents and random fractions. Byte by byte a compressor sees
little of that; the plane of the highest bytes shrinks to less than half. The other planes are stored as they
are, so most bytes of a tensor are only copied, in both directions.

A frame is, for words of 2 or 4 bytes:

    sizes    stored bytes of each plane, 4 bytes each, the plane of the lowest bytes first
    planes   one after the other: zstd if shorter than the plane, else raw

storage_c/decode.c turns it back into the chunk.
"""

from __future__ import annotations

import ctypes
import struct

import numpy as np
from numpy.typing import NDArray

from cw_snapshot.storage.format.native import LIBRARY, address
from cw_snapshot.storage.pages import Bytes

Planes = NDArray[np.uint8]
"""An array with one row for each byte position, and one column for each number."""

_SIZES = {width: struct.Struct(f"<{width}I") for width in (2, 4)}


_SPLIT = {2: LIBRARY.cw_split_2, 4: LIBRARY.cw_split_4}
for _split in _SPLIT.values():
    _split.argtypes = [ctypes.c_void_p, ctypes.c_void_p, ctypes.c_size_t]


def split(data: Bytes, width: int, room: NDArray[np.uint8] | None = None) -> Planes:
    """Split `data`, which consists of whole words of `width` bytes, into byte planes.

    :param room: a buffer at least as large as `data` for the result; allocated if None.
    """
    planes = np.empty(len(data), np.uint8) if room is None else room[: len(data)]
    planes = planes.reshape(width, -1)
    _SPLIT[width](address(data), planes.ctypes.data, planes.shape[1])
    return planes


def join(lower: Planes, highest: Bytes, target: memoryview) -> memoryview:
    """Write the stored form of the planes to the beginning of `target`, and return a view of it.

    :param lower: all planes but that of the highest bytes.
    :param highest: that plane, compressed, and shorter by more than the sizes need.
    """
    sizes = _SIZES[len(lower) + 1]
    sizes.pack_into(target, 0, *map(len, lower), len(highest))
    middle = sizes.size + lower.size
    target[sizes.size : middle] = lower.reshape(-1).data
    end = middle + len(highest)
    target[middle:end] = highest
    return target[:end]
