from __future__ import annotations

import inspect
import struct
from contextlib import suppress
from pathlib import Path

import numpy as np
import pytest
import zstandard
from hypothesis import given
from hypothesis import strategies as st

from cw_snapshot.storage.format.codec import Codec
from cw_snapshot.storage.format.compression import CompressionEffort
from tests.support.storage.doubles import random_pages, text_pages
from tests.support.storage.pack_frames import compressed
from tests.support.storage.stored_frames import decompressed


def numbers(kind: str, count: int = 1 << 15, seed: int = 0) -> bytes:
    """Normally distributed weights; `bf16` are the higher halves of single precision."""
    singles = np.random.default_rng(seed).standard_normal(count, dtype=np.float32)
    if kind == "bf16":
        return (singles.view(np.uint32) >> 16).astype("<u2").tobytes()
    return singles.astype(kind).tobytes()


def stored_share(data: bytes, effort: CompressionEffort = CompressionEffort.USUAL) -> tuple[Codec, float]:
    """The codec and what is left of `data`, which comes back unchanged."""
    codec, stored = compressed(data, effort=effort)
    assert decompressed(stored, codec, len(data)) == data
    return codec, len(stored) / len(data)


@pytest.mark.parametrize("effort", CompressionEffort)
@pytest.mark.parametrize(
    ("data", "codec"),
    [
        (text_pages(4), Codec.ZSTD),
        (random_pages(4), Codec.RAW),
        (random_pages(64), Codec.RAW),
        (bytes(4096), Codec.ZSTD),
    ],
)
def test_what_is_no_numbers(data: bytes, codec: Codec, effort: CompressionEffort) -> None:
    assert stored_share(data, effort)[0] == codec


@pytest.mark.parametrize(
    ("kind", "codec", "most"),
    [("<f4", Codec.PLANES_4, 0.85), ("<f2", Codec.PLANES_2, 0.90), ("bf16", Codec.PLANES_2, 0.70)],
)
def test_numbers_are_stored_by_planes(kind: str, codec: Codec, most: float) -> None:
    """By less than zstd alone could; the least effort leaves them alone."""
    data = numbers(kind)
    found, share = stored_share(data)
    assert found is codec
    assert share < min(most, len(zstandard.compress(data, 1)) / len(data))
    assert stored_share(data, CompressionEffort.LEAST) == (Codec.RAW, 1)


def test_rows_of_zeros_shrink_in_every_plane() -> None:
    rows = np.frombuffer(numbers("<f4"), "<f4").reshape(16, -1).copy()
    rows[:4] = 0
    codec, share = stored_share(rows.tobytes())
    assert codec is Codec.PLANES_4
    assert share < 0.66


def test_addresses_are_no_numbers() -> None:
    """Tables of pointers have random low bytes and equal high ones, and shrink more as a whole."""
    table = np.random.default_rng(0).integers(0, 1 << 20, 1 << 14) * 16 + 0x7F12_0000_0000
    assert stored_share(table.astype("<u8").tobytes())[0] is Codec.ZSTD


def test_small_numbers_are_compressed_as_a_whole() -> None:
    """Weights of one byte have no random fractions, and no strings that come again."""
    weights = np.random.default_rng(0).normal(0, 20, 1 << 16).astype("i1")
    codec, share = stored_share(weights.tobytes())
    assert codec is Codec.ZSTD
    assert share < 0.85


def test_the_middle_decides() -> None:
    """A middle that does not shrink stands for the whole; only speed hangs on the guess."""
    text, noise = text_pages(64), random_pages(16)
    assert stored_share(text + noise + text)[0] is Codec.RAW
    assert stored_share(noise + text * 4 + noise)[0] is Codec.ZSTD


def test_neighbours_of_another_kind() -> None:
    """How the chunk before was stored is tried first, and kept only where it fits."""
    addresses = (np.random.default_rng(1).integers(0, 1 << 20, 1 << 14) * 16 + 0x7F12_0000_0000).astype("<u8")
    kinds = [numbers("<f4"), text_pages(16), random_pages(16), numbers("bf16"), addresses.tobytes()]
    for before in kinds:
        for data in kinds:
            codec, stored = compressed(before, data)
            assert (codec, len(stored) / len(data)) == stored_share(data)


def test_more_of_a_tensor_needs_no_samples() -> None:
    """A middle whose exponents are random misleads only a compressor that has to choose."""
    tensor = numbers("<f4", 1 << 18, seed=1)
    middle = len(tensor) // 2
    odd = tensor[: middle - 2048] + random_pages(1) + tensor[middle + 2048 :]
    assert compressed(odd)[0] is Codec.RAW
    assert compressed(numbers("<f4"), odd)[0] is Codec.PLANES_4


def test_more_effort_stores_less() -> None:
    source = Path(inspect.__file__).read_bytes()
    text = source[: len(source) // 4096 * 4096]
    assert stored_share(text, CompressionEffort.MOST)[1] < stored_share(text)[1]


def test_planes_as_they_are_documented() -> None:
    """docs/internals/repository.md: written by hand, so that it stays readable."""
    high = zstandard.compress(b"\x3f" * 64)
    frame = struct.pack("<II", 64, len(high)) + bytes(range(64)) + high
    assert decompressed(frame, Codec.PLANES_2, 128) == b"".join(b"%c\x3f" % n for n in range(64))
    low = [b"\x01" * 8, b"\x02" * 8, b"\x03" * 8, b"\x04" * 8]
    frame = struct.pack("<4I", 8, 8, 8, 8) + b"".join(low)
    assert decompressed(frame, Codec.PLANES_4, 32) == b"\x01\x02\x03\x04" * 8


ZEROS = zstandard.compress(bytes(8192))
BOMB = struct.pack("<I", 0xFD2FB528) + b"\xe0" + struct.pack("<Q", 1 << 60) + bytes(16)
"""A frame that claims 2^60 bytes."""


@pytest.mark.parametrize(
    ("frame", "codec", "size", "why"),
    [
        (b"x", 4, 1, "codec is not known"),
        (b"x", 255, 1, "codec is not known"),
        (bytes(10), Codec.RAW, 4096, "raw bytes"),
        (ZEROS, Codec.ZSTD, 4096, "claims another size"),
        (BOMB, Codec.ZSTD, 4096, "claims another size"),
        (ZEROS + b"more", Codec.ZSTD, 8192, "not exactly one frame"),
        (ZEROS + zstandard.compress(b""), Codec.ZSTD, 8192, "not exactly one frame"),
        (ZEROS[:-2], Codec.ZSTD, 8192, "not exactly one frame"),
        (b"", Codec.PLANES_2, 16, "too short"),
        (struct.pack("<II", 8, 8) + bytes(15), Codec.PLANES_2, 16, "do not fit"),
        (struct.pack("<II", 8, 8) + bytes(17), Codec.PLANES_2, 16, "do not fit"),
        (struct.pack("<II", 9, 7) + bytes(16), Codec.PLANES_2, 16, "do not fit"),
        (struct.pack("<II", 8, 3) + bytes(11), Codec.PLANES_2, 16, "claims another size"),
    ],
)
def test_damaged_frames(frame: bytes, codec: int, size: int, why: str) -> None:
    with pytest.raises(ValueError, match=why):
        decompressed(frame, codec, size)


@given(st.binary(max_size=200), st.integers(0, 1 << 20), st.sampled_from(Codec))
def test_any_bytes(frame: bytes, size: int, codec: Codec) -> None:
    with suppress(ValueError):
        decompressed(frame, codec, size)
