"""Frames for packs, written out one by one."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from cw_snapshot.storage.format.codec import Codec
from cw_snapshot.storage.format.compression import CompressionEffort
from cw_snapshot.storage.format.compressor import Compressor, raw_frames
from cw_snapshot.storage.format.packs import ENTRY, Frames


class Frame(NamedTuple):
    chunk: bytes
    codec: int
    raw_size: int
    data: bytes


def batch(*frames: Frame) -> Frames:
    entries, at = np.zeros(len(frames), ENTRY), 0
    for number, frame in enumerate(frames):
        entries[number] = np.frombuffer(frame.chunk, "<u8"), at, len(frame.data), frame.raw_size, frame.codec
        at += len(frame.data)
    return Frames(memoryview(b"".join(frame.data for frame in frames)), entries.view(np.uint8).data)


def compressed(*chunks: bytes, effort: CompressionEffort = CompressionEffort.USUAL) -> tuple[Codec, bytes]:
    """The codec and frame of the last of `chunks`, when one compressor gets them all."""
    frames = raw_frames(np.zeros((len(chunks), 4), np.uint64), chunks)
    Compressor().compress(frames, effort)
    last = np.frombuffer(frames.entries, ENTRY)[-1]
    return Codec(last["codec"]), frames.data[last["offset"] :][: last["stored"]].tobytes()
