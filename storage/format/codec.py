"""The codecs of chunks. The writer chooses one for each chunk, and records it in one byte."""

from __future__ import annotations

from enum import IntEnum

import zstandard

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
