"""Chunks as they are stored, and back."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from cw_snapshot.storage.format.codec import Decompressor, FrameBatch
from cw_snapshot.storage.pages import Bytes


def frames_of(frames: Sequence[Bytes], codecs: Sequence[int], sizes: Sequence[int]) -> FrameBatch:
    """Frames that lie one behind the other; `sizes` are the bytes of their chunks."""
    stored = np.array([len(frame) for frame in frames], np.uint32)
    return FrameBatch(
        data=b"".join(frames),
        at=np.cumsum(stored, dtype=np.uint32) - stored,
        stored=stored,
        codec=np.array(codecs, np.uint8),
        raw=np.array(sizes, np.uint32),
    )


def decompressed(frame: Bytes, codec: int, size: int) -> bytes:
    """The chunk of `size` bytes, or ValueError."""
    chunk = memoryview(bytearray(size))
    for fault in Decompressor().decompress(frames_of([frame], [codec], [size]), chunk).values():
        raise ValueError(fault)
    return bytes(chunk)
