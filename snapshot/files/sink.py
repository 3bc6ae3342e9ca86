"""Writes data that is fetched from a snapshot into a file, each piece at its offset."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

from cw_snapshot._system.destinations import Destination, RunArray, spans_of
from cw_snapshot.snapshot.kernel.vm_io import MOST_PARTS, Buffer, Piece


class FileSink:
    """A file into which data from a snapshot is written, at any offsets and in any order. It has the
    interface of a PageSink, which receives restored memory pages.

    :param target: the path of a new file, or the descriptor of an empty one, which the caller still owns.
    """

    def __init__(self, target: Path | int, size: int) -> None:
        create_flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
        self.fd = os.dup(target) if isinstance(target, int) else os.open(target, create_flags, 0o600)
        os.ftruncate(self.fd, size)
        self.whole = Destination(spans_of(0, size, 0), fd=self.fd)

    def destinations(self, data: RunArray) -> list[Destination]:
        return [self.whole]

    def zero(self, runs: RunArray) -> None:
        """Do nothing: a new file reads as zeros wherever nothing was written."""

    def close(self) -> None:
        os.close(self.fd)


def write_pieces(descriptor: int, pieces: Sequence[Piece]) -> None:
    """Write (offset, bytes) pairs, sorted by offset, to a file. Uses as few system calls as possible, because
    two threads that write to one file contend on every call.
    """
    begin = end = 0
    parts: list[Buffer] = []
    for offset, piece in pieces:
        if parts and offset != end:
            write_parts(descriptor, begin, parts)
            parts = []
        if not parts:
            begin = end = offset
        parts.append(piece)
        end += len(piece)
    write_parts(descriptor, begin, parts)


def write_parts(descriptor: int, offset: int, parts: Sequence[Buffer]) -> None:
    """Write the buffers in `parts` to a file one after another, starting at `offset`."""
    views = [memoryview(part) for part in parts]
    first = 0
    while first < len(views):
        written = os.pwritev(descriptor, views[first : first + MOST_PARTS], offset)
        offset += written
        # The write may have been short. Skip the parts that are complete, and trim the next.
        while first < len(views) and written >= len(views[first]):
            written -= len(views[first])
            first += 1
        if written:
            views[first] = views[first][written:]
