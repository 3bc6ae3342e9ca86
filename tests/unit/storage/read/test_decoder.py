"""One native call for many frames: each is verified, and damage stays within its chunk."""

from __future__ import annotations

import subprocess
import sys
from unittest.mock import ANY

import numpy as np
import pytest
import zstandard

from cw_snapshot.errors import InternalError
from cw_snapshot.storage.encryption.cipher import PackCipher
from cw_snapshot.storage.format.codec import Codec
from cw_snapshot.storage.read.decoder import ChunkDecoder
from tests.support.storage.stored_frames import KEY, PLAIN, frames_table

CHUNKS = [bytes(8192), b"raw!" * 1024, bytes(8192), b"mine" * 1024, b"last" * 1024]
ZEROS = zstandard.compress(CHUNKS[0])
FRAMES = [ZEROS, CHUNKS[1], ZEROS[:-1], b"your" * 1024, CHUNKS[4]]
CODECS = [Codec.ZSTD, Codec.RAW, Codec.ZSTD, Codec.RAW, Codec.RAW]
ALL = slice(0, len(CHUNKS))


def test_many_frames_of_which_some_are_damaged() -> None:
    decoder, data = ChunkDecoder(frames_table(FRAMES, CODECS, CHUNKS), KEY), b"".join(FRAMES)
    chunks = np.ones(sum(map(len, CHUNKS)), np.uint8)
    expected = {2: ANY, 3: "its hash does not match its id"}
    assert decoder.decode(ALL, data, 0, PLAIN) == expected
    assert decoder.decode(ALL, data, 0, PLAIN, into=chunks) == expected
    assert chunks[:12288].tobytes() == CHUNKS[0] + CHUNKS[1]
    assert chunks[-4096:].tobytes() == CHUNKS[4]
    assert decoder.decode(slice(3, 5), data[-8192:], len(data) - 8192, PLAIN) == {3: ANY}


def test_a_frame_that_is_not_authentic() -> None:
    cipher, data, offset = PackCipher(b"m" * 32, b"s" * 32), [], 0
    for frame in FRAMES[:2]:
        data.append(bytearray(len(frame) + cipher.overhead))
        cipher.encrypt(frame, offset, memoryview(data[-1]))
        offset += len(data[-1])
    decoder = ChunkDecoder(frames_table(data, CODECS[:2], CHUNKS[:2]), KEY)
    assert decoder.decode(slice(0, 2), b"".join(data), 0, cipher) == {}
    data[0][-1] ^= 1  # of the tag: the chunk itself is right
    assert list(decoder.decode(slice(0, 2), b"".join(data), 0, cipher)) == [0]


def test_frames_that_lie_elsewhere() -> None:
    """C touches no byte that is not there."""
    decoder, one = ChunkDecoder(frames_table([ZEROS], CODECS[:1], CHUNKS[:1]), KEY), slice(0, 1)
    for data, begin in ((ZEROS[:-1], 0), (ZEROS, 1)):
        assert "outside" in decoder.decode(one, data, begin, PLAIN)[0]
    with pytest.raises(InternalError):
        decoder.decode(one, ZEROS, 0, PLAIN, into=np.empty(8191, np.uint8))


def test_exiting_frees_no_context_that_a_thread_may_use() -> None:
    program = """from cw_snapshot.storage.read import decoder
decoder.LIBRARY.ZSTD_freeDCtx = lambda _: print("freed")
decoder.ChunkDecoder(None, bytes(32))
in_use = decoder.ChunkDecoder(None, bytes(32))"""
    assert subprocess.check_output([sys.executable, "-c", program]) == b"freed\n"
