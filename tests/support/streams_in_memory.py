"""A `FileStore` that keeps its streams in memory."""

from __future__ import annotations

from collections.abc import Callable

from cw_snapshot.snapshot.files.contents import FileContents
from cw_snapshot.snapshot.files.take.file_source import FileSource


class StreamsInMemory:
    """:param before_read: called when a stream's files have been opened."""

    def __init__(self, before_read: Callable[[], object] = str) -> None:
        self.streams: dict[str, FileContents] = {}
        self._before_read = before_read

    def reuse(self, name: str) -> bool:
        return False

    def previous_digest(self, name: str, offset: int) -> str:
        return ""

    def add(self, name: str, source: FileSource | FileContents, path: str) -> None:
        self._before_read()
        parts = []
        for start, length in source.runs():
            buffer = memoryview(bytearray(length))
            source.read_into(start, buffer)
            parts.append((start, buffer[: source.size - start]))
        source.finish()
        self.streams[name] = FileContents(parts, source.size)
