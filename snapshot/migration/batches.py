"""The format of the batches that a migration sends: pages, and control messages of any size
(docs/internals/migrating-a-tree.md).
"""

from __future__ import annotations

import json
import mmap
import struct
import threading
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import IntEnum
from functools import partial
from itertools import accumulate, pairwise
from typing import Any

import numpy as np

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.kernel.pagemap import Runs
from cw_snapshot.snapshot.kernel.procfs import PAGE_SIZE, STORED_PAGE
from cw_snapshot.snapshot.kernel.vm_io import Buffer, Piece
from cw_snapshot.snapshot.memory.shadows.sources import StreamSource
from cw_snapshot.snapshot.migration.sender import BATCH_BYTES, BatchPacker

VERSION = 1
_HEAD = struct.Struct("<BB6xQQ")
"""The header of each batch of data that a migration sends: format version, kind, and two numbers. In a batch
of pages, the numbers are their process's pid and the count of address ranges. A control message, such as the
skeleton, may span several batches: there they are the message's total size and this batch's offset in it.
In a piece of a file, they are its offset and the length of the JSON that precedes its bytes.
"""
_RUN = struct.Struct("<QQ")
_LENGTH = struct.Struct("<Q")


class BatchDamagedError(CwError):
    """The migration's target node can't read what the source sent ({why}); the job keeps running where it
    was.

    Fix: install the same version of cw-snapshot on both nodes.
    """

    code = "parcel-damaged"
    exit_code = ExitCode.ABORTED


class BatchKind(IntEnum):
    """What a batch of data from a migration's source to its target holds: pages, or part of a control
    message. Each kind of control message is sent at most once, in this order.
    """

    PAGES = 0
    FIRST_SKELETON = 1
    FIRST_SHARES = 2
    """The message that ends the pre-copy. It lists the pages that processes share with their parents after a
    fork, which were sent only once.
    """
    LAST_SHARES = 3
    LAST_SKELETON = 4
    RUNS = 5
    """The last message from a migration's source, which tells the target that all pages have been sent. It
    lists the address ranges of the pages that each process has in the pause, so that the target can discard
    pre-copied pages that the job has freed since.
    """
    FILE = 6
    """No message, but a piece of a container's files at rest. All are sent before the pause."""


@dataclass(frozen=True, slots=True)
class PageBatch:
    ns_pid: int
    pieces: list[Piece]


@dataclass(frozen=True, slots=True)
class FileBatch:
    """A piece of a stream with files at rest (files/take/at_rest.py)."""

    stream: str
    path: str
    """That of the stream's first file."""
    size: int
    """That of the whole stream."""
    offset: int
    content: memoryview


@dataclass(frozen=True, slots=True)
class ControlMessage:
    """What a migration's source sends other than pages, such as the skeleton: a JSON document, and the binary
    data that it describes.
    """

    kind: BatchKind
    document: Any
    parts: Sequence[Buffer] = ()

    def batches(self) -> Iterator[BatchPacker]:
        """Yield the batches of this message. Together they hold the JSON's length, the JSON and the parts."""
        text = json.dumps([self.document, [len(part) for part in self.parts]]).encode()
        views = [memoryview(part) for part in (_LENGTH.pack(len(text)), text, *self.parts)]
        size = sum(map(len, views))
        room = BATCH_BYTES - _HEAD.size
        views_of_batch = list[memoryview]()
        offset = 0
        room_left = room
        for view in views:
            position = 0
            while len(view) - position > room_left:
                yield partial(
                    self._pack, size, offset, [*views_of_batch, view[position : position + room_left]]
                )
                views_of_batch = []
                offset = offset + room
                position = position + room_left
                room_left = room
            views_of_batch.append(view[position:])
            room_left -= len(view) - position
        yield partial(self._pack, size, offset, views_of_batch)

    def _pack(self, size: int, offset: int, views: Sequence[memoryview], buffer: memoryview) -> int:
        _HEAD.pack_into(buffer, 0, VERSION, self.kind, size, offset)
        position = _HEAD.size
        for view in views:
            buffer[position : position + len(view)] = view
            position += len(view)
        return position


def pages_in_batch(batch_bytes: int) -> int:
    """Return how many pages fit into a batch of this size, however scattered they are."""
    return (batch_bytes - _HEAD.size) // (PAGE_SIZE + _RUN.size)


def page_batch_body(buffer: memoryview, count: int) -> memoryview:
    """Return the part of a migration's send buffer, after the header, into which `count` pages and the table
    of their addresses go.
    """
    end = _HEAD.size + count * (PAGE_SIZE + _RUN.size)
    if end > len(buffer):
        raise ValueError(f"{count} pages do not fit into a batch")
    return buffer[_HEAD.size : end]


def finish_page_batch(buffer: memoryview, ns_pid: int, nbytes: int, runs: int) -> int:
    """Write the header of a send buffer whose body holds `nbytes` bytes of pages and a table of `runs` rows.
    Returns the bytes to send.
    """
    _HEAD.pack_into(buffer, 0, VERSION, BatchKind.PAGES, ns_pid, runs)
    return _HEAD.size + nbytes + runs * _RUN.size


def file_batches(
    stream: str, path: str, source: StreamSource, size: int, batch_bytes: int
) -> Iterator[BatchPacker]:
    """Yield the batches of a stream of `size` bytes. One that is all holes gets an empty batch."""
    label = json.dumps([stream, path, size]).encode()
    body = _HEAD.size + len(label)
    room = (batch_bytes - body) // STORED_PAGE * STORED_PAGE

    def pack(offset: int, count: int, buffer: memoryview) -> int:
        _HEAD.pack_into(buffer, 0, VERSION, BatchKind.FILE, offset, len(label))
        buffer[_HEAD.size : body] = label
        source.read_into(offset, buffer[body : body + count])
        return body + min(count, size - offset)

    if not source.runs():
        yield partial(pack, 0, 0)
    for start, length in source.runs():
        for offset in range(start, start + length, room):
            yield partial(pack, offset, min(room, start + length - offset))


def pack_runs(runs: Runs) -> bytes:
    return np.array(runs, "<u8").tobytes()


def unpack_runs(data: Buffer) -> Runs:
    return list(_RUN.iter_unpack(data))


def _split(data: memoryview, sizes: Sequence[int]) -> list[memoryview]:
    if sum(sizes) != len(data):
        raise ValueError("the sizes in the data do not add up")
    return [data[begin:end] for begin, end in pairwise([0, *accumulate(sizes)])]


class BatchDecoder:
    """Decodes the batches of pages and control messages that a migration's target receives, in any order and
    from any thread.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._incomplete: dict[BatchKind, tuple[memoryview, int]] = {}
        """For each control message that has partly arrived: its buffer, and how many bytes are missing."""

    def unpack(self, batch: memoryview) -> PageBatch | FileBatch | ControlMessage | None:
        """Decode one batch of data from a migration's source. Return its pages or file piece, which point
        into `batch`, or the control message whose last missing part it is; None if that is still incomplete.

        :raises BatchDamagedError: it is malformed, or of another format version.
        """
        try:
            version, kind, first, second = _HEAD.unpack_from(batch)
            if version != VERSION:
                raise ValueError(f"the data's format version is {version}, not {VERSION}")
            if kind == BatchKind.PAGES:
                return _pages(first, second, batch[_HEAD.size :])
            if kind == BatchKind.FILE:
                return _file_piece(first, second, batch[_HEAD.size :])
            return self._message(BatchKind(kind), first, second, batch[_HEAD.size :])
        except (struct.error, ValueError, TypeError, OverflowError, OSError) as error:
            raise BatchDamagedError(why=error) from error

    def _message(self, kind: BatchKind, size: int, offset: int, body: memoryview) -> ControlMessage | None:
        with self._lock:
            if kind not in self._incomplete:
                self._incomplete[kind] = memoryview(mmap.mmap(-1, size, mmap.MAP_PRIVATE)), size
            message, missing_bytes = self._incomplete.pop(kind)
            message[offset : offset + len(body)] = body
            if missing_bytes > len(body):
                self._incomplete[kind] = message, missing_bytes - len(body)
                return None
        end = _LENGTH.size + _LENGTH.unpack_from(message)[0]
        document, sizes = json.loads(bytes(message[_LENGTH.size : end]))
        return ControlMessage(kind, document, _split(message[end:], sizes))


def _file_piece(offset: int, label_bytes: int, body: memoryview) -> FileBatch:
    stream, path, size = json.loads(bytes(body[:label_bytes]))
    content = body[label_bytes:]
    if offset + len(content) > size:
        raise ValueError("a piece lies beyond the end of its file")
    return FileBatch(str(stream), str(path), int(size), offset, content)


def _pages(ns_pid: int, count: int, body: memoryview) -> PageBatch:
    """Decode the body of a batch of pages: their content, then a table of `count` (address, bytes) rows."""
    table_offset = len(body) - count * _RUN.size
    if table_offset < 0:
        raise ValueError("it is too short")
    pieces: list[Piece] = []
    position = 0
    for start, size in _RUN.iter_unpack(body[table_offset:]):
        pieces.append((start, body[position : position + size]))
        position += size
    if position != table_offset:
        raise ValueError("the sizes in the data do not add up")
    return PageBatch(ns_pid, pieces)
