"""The codecs of chunks. The writer chooses one for each chunk, and records it in one byte."""

from __future__ import annotations

import ctypes
import weakref
from dataclasses import dataclass
from enum import IntEnum

import numpy as np
import zstandard
from numpy.typing import NDArray

from cw_snapshot.errors import InternalError
from cw_snapshot.storage.format.native import LIBRARY, address
from cw_snapshot.storage.pages import Bytes


class Codec(IntEnum):
    """How a chunk is compressed. The value is stored in the pack's footer."""

    RAW = 0
    ZSTD = 1
    PLANES_2 = 2
    """For half-precision floats: the high and low bytes of the 2-byte numbers are stored apart, and only the
    high ones are compressed.
    """
    PLANES_4 = 3
    """For single-precision floats: the bytes of the 4-byte numbers are grouped by position, and only the
    highest ones are compressed.
    """


_decode = LIBRARY.cw_decode
_decode.restype = ctypes.c_size_t
_decode.argtypes = [ctypes.c_void_p, ctypes.c_size_t, *8 * [ctypes.c_void_p]]
LIBRARY.ZSTD_createDCtx.restype = ctypes.c_void_p
LIBRARY.ZSTD_freeDCtx.argtypes = [ctypes.c_void_p]


@dataclass(frozen=True)
class FrameBatch:
    """Several compressed chunks (frames) in one buffer, described by parallel arrays."""

    data: Bytes
    at: NDArray[np.uint32]
    """The offset of each compressed chunk in the buffer `data`."""
    stored: NDArray[np.uint32]
    """The compressed size of each chunk in bytes; `raw` has the uncompressed size."""
    codec: NDArray[np.uint8]
    raw: NDArray[np.uint32]


class Decompressor:
    """Decompresses chunks. One per thread."""

    def __init__(self) -> None:
        self._context = LIBRARY.ZSTD_createDCtx()
        if not self._context:
            raise MemoryError
        # Not at exit, when a daemon thread may still be decoding.
        weakref.finalize(self, LIBRARY.ZSTD_freeDCtx, self._context).atexit = False
        self._room = np.empty(0, np.uint8)

    def decompress(self, frames: FrameBatch, chunks: memoryview) -> dict[int, str]:
        """Decompress the chunks in `frames` into the buffer `chunks`, back to back. One C call does them all,
        so other Python threads can run meanwhile.

        :returns: errors by position in `frames`: an unknown codec, or data that does not decompress to
            exactly the chunk's size. Bad data never writes outside its own chunk.
        """
        count = len(frames.at)
        ends = frames.at.astype(np.int64) + frames.stored
        if frames.raw.sum(dtype=np.int64) != len(chunks) or (ends > len(frames.data)).any():
            raise InternalError(what="frames or their chunks are not where they should be")
        longest = int(frames.raw.max(initial=0))
        if len(self._room) < longest:
            self._room = np.empty(longest, np.uint8)
        faults = (ctypes.c_char_p * count)()
        arrays = [np.ascontiguousarray(a) for a in (frames.at, frames.stored, frames.codec, frames.raw)]
        faulty = _decode(
            self._context,
            count,
            address(frames.data),
            *(array.ctypes.data for array in arrays),
            address(chunks),
            self._room.ctypes.data,
            faults,
        )
        return {at: fault.decode() for at, fault in enumerate(faults) if fault} if faulty else {}


def decompress_exact(zstd: zstandard.ZstdDecompressor, frame: Bytes, raw_size: int) -> bytes:
    """Decompress one whole zstd frame to exactly `raw_size` bytes, or raise ValueError.

    The size that the frame's header claims is checked first: the zstandard library allocates that much, so a
    damaged header could exhaust memory.
    """
    try:
        claimed = zstandard.frame_content_size(frame)
        if claimed != raw_size:
            raise ValueError(f"the compressed frame claims {claimed} bytes instead of {raw_size}")
        data = zstd.decompress(frame, max_output_size=raw_size, allow_extra_data=False)
    except zstandard.ZstdError as error:
        raise ValueError(f"it does not decompress ({error})") from error
    if len(data) != raw_size:
        raise ValueError(f"it decompresses to {len(data)} bytes instead of {raw_size}")
    return data
