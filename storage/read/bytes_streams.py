"""Adapters that store a small file from bytes in memory (`BytesSource`), and read one back into memory
(`BytesSink`).
"""

from __future__ import annotations

from collections.abc import Sequence

from cw_snapshot.storage.interfaces import Piece
from cw_snapshot.storage.pages import Bytes, round_up


class BytesSource:
    """Offers a small file that is held in memory as pages to store. Pass `len(data)` as `size` to
    `TreeWriter.add_stream`.
    """

    def __init__(self, data: Bytes) -> None:
        self._data = memoryview(data).cast("B")

    def runs(self) -> Sequence[tuple[int, int]]:
        return [(0, round_up(len(self._data)))] if len(self._data) else []

    def read_into(self, start: int, buffer: memoryview) -> None:
        part = self._data[start : start + len(buffer)]
        buffer[: len(part)] = part
        buffer[len(part) :] = bytes(len(buffer) - len(part))

    def finish(self) -> None:
        pass


class BytesSink:
    """A `PageSink` that collects a file of `size` bytes in memory. Pages that are never written stay zero."""

    def __init__(self, size: int) -> None:
        self._size = size
        self._data = bytearray(size)

    def write(self, pieces: Sequence[Piece]) -> None:
        for start, data in pieces:
            kept = data[: self._size - start]
            self._data[start : start + len(kept)] = kept

    def zero(self, start: int, nbytes: int) -> None:
        pass  # it was made of zeros, and each page comes at most once

    def value(self) -> bytes:
        return bytes(self._data)
