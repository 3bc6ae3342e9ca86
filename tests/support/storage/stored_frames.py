"""Chunks as they are stored, and back."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import numpy as np
import pytest
from blake3 import blake3

from cw_snapshot.storage.encryption.cipher import PackCipher
from cw_snapshot.storage.format.chunk_ids import ids_from_bytes
from cw_snapshot.storage.pages import Bytes
from cw_snapshot.storage.read.decoder import ChunkDecoder
from cw_snapshot.storage.read.read_plan import ChunkTable
from tests.support.delivery import table_of

KEY = b"k" * 32
PLAIN = PackCipher(None, b"")


def frames_table(frames: Sequence[Bytes], codecs: Sequence[int], chunks: Sequence[Bytes]) -> ChunkTable:
    """The table of frames that lie back to back, and should hold these chunks."""
    return replace(
        table_of([len(frame) for frame in frames]),
        ids=ids_from_bytes(b"".join(blake3(chunk, key=KEY).digest() for chunk in chunks)),
        raw=np.array([len(chunk) for chunk in chunks], np.uint32),
        codec=np.array(codecs, np.uint8),
    )


def decompressed(frame: Bytes, codec: int, size: int) -> bytes:
    """The chunk of `size` bytes, whatever its id, or ValueError."""
    chunk = np.zeros(size, np.uint8)
    decoder = ChunkDecoder(frames_table([frame], [codec], [chunk.data]), KEY)
    for fault in decoder.decode(slice(0, 1), frame, 0, PLAIN, into=chunk).values():
        if "hash" not in fault:
            raise ValueError(fault)
    return chunk.tobytes()


def record_decoded_ids(monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    """Return a list that gets the id of every chunk that is decoded from now on."""
    found: list[bytes] = []
    real = ChunkDecoder.decode

    def recording(self: ChunkDecoder, rows: slice, *arguments: object, **options: object) -> dict[int, str]:
        found.extend(row.tobytes() for row in self._table.ids[rows])
        return real(self, rows, *arguments, **options)  # type: ignore[arg-type]

    monkeypatch.setattr(ChunkDecoder, "decode", recording)
    return found
