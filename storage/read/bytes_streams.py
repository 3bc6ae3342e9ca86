"""Adapters that store a small file from bytes in memory (`BytesSource`), and read one back into memory
(`BytesSink`) or to any other destinations (`PlainSink`).
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from cw_snapshot._system.destinations import Destination, RunArray, spans_of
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


class PlainSink:
    """A `PageSink` whose destinations are known, and already read as zeros. Without any, the pages are
    verified and dropped.
    """

    def __init__(self, destinations: Sequence[Destination] = ()) -> None:
        self._destinations = destinations

    def destinations(self, data: RunArray) -> Sequence[Destination]:
        return self._destinations

    def zero(self, runs: RunArray) -> None:
        pass


class BytesSink(PlainSink):
    """A `PageSink` that collects a file of `size` bytes in memory. Pages that are never written stay zero."""

    def __init__(self, size: int) -> None:
        self._data = np.zeros(size, np.uint8)
        super().__init__([Destination(spans_of(0, size, self._data.ctypes.data))])

    def value(self) -> bytes:
        return self._data.tobytes()
