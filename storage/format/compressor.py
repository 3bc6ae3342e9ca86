"""Compressing chunks. native/storage/encode.c chooses a codec for each, and records it in one byte.

Tensors are stored as byte planes: the n-th bytes of all numbers lie together, as plane n. The floating-point
numbers of a tensor have similar exponents and random fractions. While these bytes are interleaved, a
compressor gains little. The plane of the highest bytes, which hold the exponents, shrinks to less than half.
The other planes are stored uncompressed unless many numbers are zero, so a take and a restore only copy most
bytes of a tensor.

A chunk of numbers of 2 or 4 bytes is stored as:

    sizes    stored bytes of each plane, 4 bytes each, the plane of the lowest bytes first
    planes   one after the other: zstd if shorter than the plane, else raw
"""

from __future__ import annotations

import ctypes
import weakref
from collections.abc import Sequence

import numpy as np

from cw_snapshot.errors import InternalError
from cw_snapshot.storage.format.chunk_ids import Ids
from cw_snapshot.storage.format.compression import CompressionEffort
from cw_snapshot.storage.format.native import LIBRARY, address
from cw_snapshot.storage.format.packs import ENTRY, Frames
from cw_snapshot.storage.pages import PAGE_SIZE, Bytes

LIBRARY.cw_encoder_new.restype = ctypes.c_void_p
LIBRARY.cw_encoder_free.argtypes = [ctypes.c_void_p]
_encode = LIBRARY.cw_encode
_encode.restype = ctypes.c_bool
_encode.argtypes = [ctypes.c_void_p, ctypes.c_void_p, ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int]

_EFFORTS = (CompressionEffort.LEAST, CompressionEffort.USUAL, CompressionEffort.MOST)
"""In the order of `enum effort` in native/storage/encode.c."""


class Compressor:
    """Compresses chunks. One per thread: the contexts inside are reused and not thread-safe."""

    def __init__(self) -> None:
        self._encoder = LIBRARY.cw_encoder_new()
        if not self._encoder:
            raise MemoryError
        # Not at exit, when a daemon thread may still be compressing.
        weakref.finalize(self, LIBRARY.cw_encoder_free, self._encoder).atexit = False

    def compress(self, chunks: Frames, effort: CompressionEffort = CompressionEffort.USUAL) -> None:
        """Replace each of `chunks`, which are raw and whole pages, by its compressed form, and note its codec
        and size in its entry. One C call does them all, without the GIL.
        """
        data = address(chunks.data)
        entries = address(chunks.entries)
        if not _encode(self._encoder, data, entries, len(chunks), _EFFORTS.index(effort)):
            raise MemoryError


def raw_frames(ids: Ids, chunks: Sequence[Bytes]) -> Frames:
    """Copy `chunks`, which have these ids, into one buffer for `Compressor.compress`."""
    sizes = np.fromiter(map(len, chunks), np.uint32, len(chunks))
    if not sizes.all() or (sizes % PAGE_SIZE).any():
        raise InternalError(what="a chunk is not made of whole pages")
    entries = np.zeros(len(chunks), ENTRY)
    entries["id"] = ids
    entries["offset"] = np.cumsum(sizes) - sizes
    entries["stored"] = entries["raw"] = sizes
    return Frames(memoryview(bytearray().join(chunks)), entries.view(np.uint8).data)
