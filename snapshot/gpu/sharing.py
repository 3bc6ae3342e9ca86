"""Reads which shared and managed GPU memory a process holds. The driver can checkpoint neither.

libcwnccl.so counts those objects in a table in the process's memory (docs/internals/gpu-sharing.md). We read
that memory ourselves, so the answer needs nothing of the process, and also comes while the driver has locked
it.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable
from contextlib import closing
from dataclasses import dataclass
from enum import IntEnum
from pathlib import PurePosixPath

from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.deleted_names import original_path
from cw_snapshot.snapshot.kernel.vm_io import ProcessMemory

_LIBRARY = "libcwnccl.so"
_MAGIC = b"cwsnap-shared-1\0"
_ROW = struct.Struct("=III244s")
"""A row of the table: the count, the kind, whether NCCL made the objects, and the library's path."""
_ROWS = 32
_MAX_DATA_BYTES = 1 << 20
"""The most that we read of the library's writable data. Ours is far smaller, but a job can map anything under
that name.
"""


class SharingKind(IntEnum):
    """The kinds of objects in the table, numbered as in native/nccl_ckpt/driver/sharing_table.h."""

    IMPORTED = 1
    EXPORTED = 2
    MULTICAST = 3
    IPC_IMPORTED = 4
    IPC_EXPORTED = 5
    IPC_EVENT = 6
    MANAGED = 7
    UNKNOWN_FUNCTION = 8
    """The job got a function of the driver that our library can't watch."""
    OTHER_DLSYM = 9
    """Another library's dlsym is ahead of ours, and may hide from us which functions the job looks up."""
    PEER = 10
    """Memory that a second GPU of the same process can reach."""
    PROFILER = 11
    """CUPTI, NVIDIA's library for profilers, has attached itself to the driver."""


@dataclass(frozen=True, slots=True)
class SharedObjects:
    """The living objects of one kind that one library has made in a process."""

    kind: SharingKind
    count: int
    library: str
    """The library's path, or "" if it is not known. For an unknown function, that function's name."""
    by_nccl: bool
    """The library is the NCCL whose communicators a take destroys."""


def shared_objects(pid: int, mappings: Iterable[procfs.Mapping]) -> list[SharedObjects] | None:
    """Return what a process shares, or None if we can't know: it has not loaded our library, or an older one.

    :raises OSError: its memory can't be read, for example because it has exited.
    """
    for mapping in mappings:
        name = PurePosixPath(original_path(mapping.name)).name
        if name != _LIBRARY or not mapping.perms.startswith("rw"):
            continue
        writable_data = bytearray(min(mapping.size, _MAX_DATA_BYTES))
        with closing(ProcessMemory(pid)) as memory:
            memory.read_into(mapping.start, memoryview(writable_data))
        objects = parse_table(bytes(writable_data))
        if objects is not None:
            return objects
    return None


def parse_table(data: bytes) -> list[SharedObjects] | None:
    """Find the table in our library's writable data, and return its rows that count something; None if there
    is no whole table.
    """
    _, magic, rest = data.partition(_MAGIC)
    rows = rest[: _ROWS * _ROW.size]
    if not magic or len(rows) < _ROWS * _ROW.size:
        return None
    return [
        SharedObjects(_kind(kind), count, _printable(name), bool(by_nccl))
        for count, kind, by_nccl, name in _ROW.iter_unpack(rows)
        if count
    ]


def _kind(number: int) -> SharingKind:
    try:
        return SharingKind(number)
    except ValueError:  # of a newer library, and so nothing that we know to be harmless
        return SharingKind.UNKNOWN_FUNCTION


def _printable(name: bytes) -> str:
    """Return a row's name as text for a message. The job can write any bytes there."""
    text = name.partition(b"\0")[0].decode(errors="replace")
    return "".join(letter if letter.isprintable() else "?" for letter in text)
