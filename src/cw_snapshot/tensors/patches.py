"""Lossless patches between two versions of a piece.

One step of an optimizer changes few bfloat16 weights, and most of those to a neighbouring value. So a patch
has, for each changed word, the distance from the change before it and the difference of the two bit patterns
as integers (native/storage/word_patch.c). For each block of `BLOCK_WORDS` words:

    u32                 the number of changes
    u32 for each plane  the size of its zstd frame; 0 for a plane of zeros
    the frames          four planes of gaps, then one of differences for each byte of a word

A gap is the distance between two changes. Plane N holds byte N of every gap, or of every difference.

The differences are mostly 1 or -1, which XOR would turn into several bits. Like XOR, a patch gives wrong
weights if it is applied twice or to another base: compare digests afterwards.
"""

from __future__ import annotations

import struct
from ctypes import c_bool, c_size_t, c_void_p

import numpy as np
import xxhash
import zstandard

from cw_snapshot.storage.format.codec import decompress_exact
from cw_snapshot.storage.format.native import LIBRARY
from cw_snapshot.tensors.layout import ByteArray

BLOCK_WORDS = 1 << 22
_GAP_PLANES = 4
_MAX_WORD_BYTES = 8
_PLANE_STRIDE = BLOCK_WORDS + 320
"""Not a power of two, or all planes would compete for the same sets of the CPU's cache."""
_ENTROPY_ONLY = zstandard.ZstdCompressionParameters.from_level(1, min_match=7, hash_log=6)
"""Short matches occur by chance here, and cost more bits than Huffman codes of their bytes."""

_find = LIBRARY.cw_find_changes
_apply = LIBRARY.cw_apply_changes
_find.argtypes = (c_void_p, c_void_p, c_size_t, c_size_t, c_void_p, c_size_t)
_find.restype = c_size_t
_apply.argtypes = (c_void_p, c_size_t, c_size_t, c_void_p, c_size_t)
_apply.restype = c_bool


def digest(data: ByteArray) -> str:
    """Return the XXH3-128 of a piece. It finds a wrong base; the slower BLAKE3 guards what is stored."""
    return xxhash.xxh3_128_hexdigest(data.data)


class PatchEncoder:
    """Makes patches, with buffers that it keeps. For one thread."""

    def __init__(self) -> None:
        self._planes = np.empty((_GAP_PLANES + _MAX_WORD_BYTES, _PLANE_STRIDE), np.uint8)
        self._compress = zstandard.ZstdCompressor(compression_params=_ENTROPY_ONLY).compress

    def advance(self, old: ByteArray, new: ByteArray, width: int) -> ByteArray:
        """Make `old` equal to `new`, and return the patch that does the same.

        :param width: the bytes of an element.
        """
        assert len(old) == len(new)
        width = min(width, _MAX_WORD_BYTES)
        parts = []
        for offset in range(0, len(new), BLOCK_WORDS * width):
            words = min(BLOCK_WORDS, (len(new) - offset) // width)
            change_count = _find(
                old.ctypes.data + offset,
                new.ctypes.data + offset,
                words,
                width,
                self._planes.ctypes.data,
                _PLANE_STRIDE,
            )
            planes = self._planes[: _GAP_PLANES + width, :change_count]
            frames = [self._compress(plane.data) if plane.max(initial=0) else b"" for plane in planes]
            parts += [struct.pack(f"<{1 + len(frames)}I", change_count, *map(len, frames)), *frames]
        return np.frombuffer(b"".join(parts), np.uint8)


def apply_patch(data: ByteArray, patch: ByteArray, width: int) -> None:
    """Change `data` by a patch of `PatchEncoder.advance`.

    :raises ValueError: it is no patch for so many bytes. A part of it may have been applied.
    """
    width = min(width, _MAX_WORD_BYTES)
    header = struct.Struct(f"<{1 + _GAP_PLANES + width}I")
    decompressor = zstandard.ZstdDecompressor()
    rest = patch.data
    for offset in range(0, len(data), BLOCK_WORDS * width):
        words = min(BLOCK_WORDS, (len(data) - offset) // width)
        if len(rest) < header.size:
            raise ValueError("a patch is too short")
        change_count, *sizes = header.unpack_from(rest)
        rest = rest[header.size :]
        if change_count > words or sum(sizes) > len(rest):
            raise ValueError("a patch has more changes than it can hold")
        planes = np.zeros((len(sizes), change_count), np.uint8)
        for plane, size in zip(planes, sizes, strict=True):
            if size:
                plane[:] = np.frombuffer(decompress_exact(decompressor, rest[:size], change_count), np.uint8)
            rest = rest[size:]
        if not _apply(data.ctypes.data + offset, words, width, planes.ctypes.data, change_count):
            raise ValueError("a patch reaches beyond its tensor")
    if len(rest):
        raise ValueError("a patch is too long")
