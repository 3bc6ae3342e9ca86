"""Compressing and decompressing chunks. The writer chooses a codec for each chunk and records it in
one byte.
"""

from __future__ import annotations

import ctypes
import sys
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from enum import IntEnum

import numpy as np
import zstandard
from numpy.typing import NDArray

from cw_snapshot.errors import InternalError
from cw_snapshot.storage.format import byte_planes
from cw_snapshot.storage.format.compression import CompressionEffort
from cw_snapshot.storage.format.native import LIBRARY, address
from cw_snapshot.storage.pages import Bytes

if sys.version_info >= (3, 14):
    from compression import zstd
else:
    from backports import zstd

_QUICK_LEVEL, _THOROUGH_LEVEL = 1, 6
"""The zstd levels for a whole chunk: normally, and at the highest compression effort."""

_MATCH_ONLY_LEVEL = -5
"""A zstd level that only finds repeated strings, without entropy coding. It tests quickly whether a sample of
a chunk has any.
"""

_NO_MATCH_LEVEL = -(1 << 17)
"""The lowest zstd level, which does not search for repeated strings."""

_LITERALS, _COMPRESSED = 1002, 1
"""ZSTD_c_literalCompressionMode and ZSTD_ps_enable (zstd.h), which Python has no names for."""

SAMPLE_BYTES = 4 << 10
"""Size in bytes of the sample from the middle of a chunk that is compressed on trial, to choose how to
compress the whole chunk.
"""

_NON_NUMERIC_RATIO = 0.6
"""The compressed size, as a share of the raw size, up to which a sample of a chunk counts as text, code or a
table. Floating-point numbers never shrink that much, so such a chunk gets plain zstd, not a codec for floats.
"""

_RATIO_TOLERANCE = 0.02
"""How much a chunk's compression ratio may differ from the previous chunk's for it to count as part of the
same tensor, and so be compressed in the same way.
"""

_MAX_USEFUL_RATIO = 0.97
"""A chunk is stored compressed only if that shrinks it to this ratio or less."""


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


_WIDTHS = {Codec.PLANES_2: 2, Codec.PLANES_4: 4}


class Compressor:
    """Compresses chunks. One per thread: the contexts inside are reused and not thread-safe."""

    def __init__(self) -> None:
        self._quick = zstandard.ZstdCompressor(level=_QUICK_LEVEL).compress
        self._thorough = zstandard.ZstdCompressor(level=_THOROUGH_LEVEL).compress
        self._exponents = huffman_compressor()
        self._repeats = zstandard.ZstdCompressor(level=_MATCH_ONLY_LEVEL).compress
        self._room = np.empty(0, np.uint8)
        """A reused buffer in which a chunk's bytes are grouped by their position in each number. Allocating
        it per chunk would cost more than the grouping.
        """
        self._planes = self._room.reshape(1, 0)
        self._before = Codec.RAW, 1.0
        """The codec of the previously compressed chunk, and the size of the compressor's output as a share of
        that chunk's size. The next chunk is often part of the same tensor, so this codec is tried on it
        first.
        """

    def compress(
        self, data: memoryview, effort: CompressionEffort = CompressionEffort.USUAL
    ) -> tuple[Codec, Bytes]:
        """Compress a chunk, and return the chosen codec and the bytes to store.

        :param data: a chunk that is no longer needed: the result may overwrite it.
        """
        codec, share = self._before
        packed = self._encode(codec, data, effort) if effort is CompressionEffort.USUAL else data
        if packed is data or not self._resembles_previous(codec, share, data, packed):
            chosen = self._choose_codec(data, effort)
            if chosen is not codec or packed is data:
                codec, packed = chosen, self._encode(chosen, data, effort)
        self._before = codec, len(packed) / len(data)
        saved = len(data) // _WIDTHS.get(codec, 1) - len(packed)
        if saved < (1 - _MAX_USEFUL_RATIO) * len(data):
            return Codec.RAW, data
        return codec, packed if codec is Codec.ZSTD else byte_planes.join(self._planes[:-1], packed, data)

    def _encode(self, codec: Codec, data: memoryview, effort: CompressionEffort) -> Bytes:
        """Compress the whole chunk or, with a codec for floats, only the highest byte of each number. Returns
        `data` itself if the codec is RAW.
        """
        if codec is Codec.RAW:
            return data
        if codec is Codec.ZSTD:
            return (self._thorough if effort is CompressionEffort.MOST else self._quick)(data)
        if len(self._room) < len(data):
            self._room = np.empty(len(data), np.uint8)
        self._planes = byte_planes.split(data, _WIDTHS[codec], self._room)
        return self._exponents(self._planes[-1].data)

    def _resembles_previous(self, codec: Codec, share: float, data: memoryview, packed: Bytes) -> bool:
        """Return whether the previous chunk's codec suits this chunk too, so that the other codecs need not
        be tried on a sample of it.

        :param share: the previous chunk's compressed size divided by its raw size.
        :param packed: this chunk, compressed with that codec.
        """
        left = len(packed) / len(data)
        if codec is Codec.ZSTD:
            return left <= _NON_NUMERIC_RATIO
        # With another word width, or non-numeric data, the lower half has no random fractions.
        width = _WIDTHS[codec]
        lower = np.frombuffer(_middle(data), np.uint8)[width // 2 - 1 :: width].tobytes()
        return abs(left - share) <= _RATIO_TOLERANCE and _ratio(self._exponents, lower) > _MAX_USEFUL_RATIO

    def _choose_codec(self, data: memoryview, effort: CompressionEffort) -> Codec:
        """Return the codec that best compresses a sample from the middle of the chunk."""
        sample = _middle(data)
        if effort is CompressionEffort.LEAST:
            return Codec.ZSTD if _ratio(self._quick, sample) <= _NON_NUMERIC_RATIO else Codec.RAW
        # Exponents are in the highest byte: the last of four, and in half precision also the second.
        places = np.frombuffer(sample, np.uint8)
        second, last = (_ratio(self._exponents, places[place::4].tobytes()) for place in (1, 3))
        by_planes = (2 + second + last) / 4
        if second > _MAX_USEFUL_RATIO and _ratio(self._repeats, sample) == 1:
            whole = 1.0  # no need to try, which takes 5 times as long: only the last plane can shrink
        else:
            whole = _ratio(self._quick, sample)
        if whole <= max(_NON_NUMERIC_RATIO, by_planes):
            return Codec.ZSTD if whole <= _MAX_USEFUL_RATIO else Codec.RAW
        return Codec.PLANES_2 if second <= _MAX_USEFUL_RATIO else Codec.PLANES_4


def _middle(data: memoryview) -> memoryview:
    begin = max(0, len(data) - SAMPLE_BYTES) // 2
    return data[begin : begin + SAMPLE_BYTES]


def _ratio(compress: Callable[[Bytes], bytes], sample: Bytes) -> float:
    """Return a sample's compressed size divided by its raw size, at most 1."""
    return min(1.0, len(compress(sample)) / len(sample))


def huffman_compressor() -> Callable[[Bytes], bytes]:
    """Return a function that makes zstd frames with Huffman coding only, for the exponent bytes of floats.
    Searching them for matches is wasted, since they repeat only by chance.

    zstd's lowest levels skip the search, but by default they skip Huffman coding too.
    """
    options = {zstd.CompressionParameter.compression_level: _NO_MATCH_LEVEL, _LITERALS: _COMPRESSED}
    compressor = zstd.ZstdCompressor(options=options)
    return lambda data: compressor.compress(data, zstd.ZstdCompressor.FLUSH_FRAME)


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
