"""Decrypting, decompressing, verifying and delivering many chunks in one native call
(native/storage/decode.c), which does not hold the GIL.
"""

from __future__ import annotations

import ctypes
import weakref
from contextlib import nullcontext

import numpy as np
from numpy.typing import NDArray

from cw_snapshot.errors import InternalError
from cw_snapshot.storage.encryption.cipher import KEY_SIZE, PackCipher
from cw_snapshot.storage.format.native import LIBRARY, address, pack_secret
from cw_snapshot.storage.pages import Bytes, page_buffer, round_up
from cw_snapshot.storage.read.delivery import Delivery, NativeDelivery
from cw_snapshot.storage.read.read_plan import ChunkTable


class _NativeFrames(ctypes.Structure):
    """`struct cw_frames` of native/storage/decode.c."""

    _fields_ = (
        ("data", ctypes.c_void_p),
        ("size", ctypes.c_size_t),
        ("begin", ctypes.c_size_t),
        ("count", ctypes.c_size_t),
        ("row", ctypes.c_size_t),
        ("offsets", ctypes.c_void_p),
        ("stored", ctypes.c_void_p),
        ("raw", ctypes.c_void_p),
        ("codecs", ctypes.c_void_p),
        ("ids", ctypes.c_void_p),
        ("key", ctypes.c_char_p),
        ("secret", ctypes.c_char_p),
        ("room", ctypes.c_void_p),
        ("longest", ctypes.c_size_t),
    )


_SCRATCH_BUFFERS = 3
"""The native code needs this many buffers in `room`, each as long as the longest chunk."""

_decode = LIBRARY.cw_decode
_decode.restype = ctypes.c_long
_decode.argtypes = [
    ctypes.c_void_p,
    ctypes.POINTER(_NativeFrames),
    ctypes.c_void_p,
    ctypes.POINTER(NativeDelivery),
    ctypes.c_void_p,
]
LIBRARY.ZSTD_createDCtx.restype = ctypes.c_void_p
LIBRARY.ZSTD_freeDCtx.argtypes = [ctypes.c_void_p]


class ChunkDecoder:
    """Decodes the chunks that `table` lists. One per thread.

    :param key: the key of the hash that gives chunks their ids.
    """

    def __init__(self, table: ChunkTable, key: bytes) -> None:
        if len(key) != KEY_SIZE:
            raise InternalError(what=f"the key of chunk ids has {len(key)} bytes")
        self._table = table
        self._key = key
        self._room = np.empty(0, np.uint8)
        self._context = LIBRARY.ZSTD_createDCtx()
        if not self._context:
            raise MemoryError
        # Not at exit, when a daemon thread may still be decoding.
        weakref.finalize(self, LIBRARY.ZSTD_freeDCtx, self._context).atexit = False

    def decode(
        self,
        rows: slice,
        data: Bytes,
        begin: int,
        cipher: PackCipher,
        *,
        into: NDArray[np.uint8] | None = None,
        delivery: Delivery | None = None,
    ) -> dict[int, str]:
        """Decode and verify the chunks in these rows of the table, and return by row what is wrong with those
        that are damaged.

        :param data: the bytes of their pack from the offset `begin` on.
        :param into: where to leave the chunks, back to back. Damage never reaches beyond its own chunk.
        :param delivery: gets each chunk that is intact. A write that fails raises its error.
        """
        table = self._table
        offsets = np.ascontiguousarray(table.offset[rows], np.uint32)
        stored = np.ascontiguousarray(table.stored[rows], np.uint32)
        raw = np.ascontiguousarray(table.raw[rows], np.uint32)
        codecs = np.ascontiguousarray(table.codec[rows], np.uint8)
        ids = np.ascontiguousarray(table.ids[rows], "<u8")
        if into is not None and raw.sum(dtype=np.int64) > len(into):
            raise InternalError(what="there is no room for the decoded chunks")
        longest = round_up(int(np.maximum(stored, raw).max(initial=0)))
        if len(self._room) < _SCRATCH_BUFFERS * longest:
            self._room = page_buffer(_SCRATCH_BUFFERS * longest)

        frames = _NativeFrames(
            data=address(data),
            size=len(data),
            begin=begin,
            count=len(raw),
            row=rows.start,
            offsets=offsets.ctypes.data,
            stored=stored.ctypes.data,
            raw=raw.ctypes.data,
            codecs=codecs.ctypes.data,
            ids=ids.ctypes.data,
            key=self._key,
            secret=pack_secret(cipher),
            room=self._room.ctypes.data,
            longest=len(self._room) // _SCRATCH_BUFFERS,
        )
        faults = (ctypes.c_char_p * len(raw))()
        with delivery.native() if delivery else nullcontext() as state:
            fault_count = _decode(
                self._context, frames, None if into is None else into.ctypes.data, state, faults
            )
        if fault_count < 0:
            raise MemoryError
        if fault_count == 0:
            return {}
        return {row: fault.decode() for row, fault in enumerate(faults, rows.start) if fault}
