"""Reads GNU build-ids, which identify a program or library regardless of its timestamps.

We read them exactly as criu does (criu/files-reg.c, get_build_id), quirks included: a restore compares what
it finds with what criu found at the take. criu reads the first MiB of a file, takes the first note of the
right type regardless of its owner, and also accepts a note that begins where the note segment ends: that is
where Go's linker leaves it since 1.24.
"""

from __future__ import annotations

import os
import struct
from dataclasses import dataclass
from pathlib import Path

_VISIBLE_BYTES = 1 << 20
"""How many bytes at the start of an ELF file criu searches for the build-id (criu/files-reg.c,
BUILD_ID_MAP_SIZE).
"""
_MAX_ID_BYTES = 512
_PT_NOTE = 4
_NT_GNU_BUILD_ID = 3
_NOTE = struct.Struct("<III")
"""An ELF note's header: the sizes of its name and description, and its type. It is the same in 32 and 64
bits.
"""
_WORD = 4


@dataclass(frozen=True, slots=True)
class _ElfLayout:
    """The offsets of the fields that we need in a 32-bit or 64-bit ELF file (elf.h)."""

    header_bytes: int
    segments: struct.Struct
    """The struct format that extracts the offset and number of the program headers from the ELF header."""
    segment: struct.Struct
    """The struct format that extracts a segment's type, file offset and size from its program header."""


_LAYOUTS = {
    1: _ElfLayout(52, struct.Struct("<28xI12xH6x"), struct.Struct("<II8xI12x")),
    2: _ElfLayout(64, struct.Struct("<32xQ16xH6x"), struct.Struct("<I4xQ16xQ16x")),
}
"""The layouts by the file's fifth byte (EI_CLASS): 1 for 32 bits, 2 for 64."""


def build_id(path: Path) -> str:
    """Return an ELF file's GNU build-id in hex, padded to whole words as in criu's images; "" if it
    has none.
    """
    try:
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return ""
    try:
        return _ElfReader(fd).build_id()
    except OSError:
        return ""
    finally:
        os.close(fd)


class _ElfReader:
    """Finds the build-id of an open ELF file. Like criu, it looks only at the file's first MiB."""

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self._size = min(os.fstat(fd).st_size, _VISIBLE_BYTES)

    def _read(self, start: int, size: int) -> bytes:
        """Read a range of the ELF file. The result is empty unless the whole range is within the file's first
        MiB, which is all that criu reads.
        """
        is_visible = start >= 0 and size >= 0 and start + size <= self._size
        if not is_visible:
            return b""
        content = os.pread(self._fd, size, start)
        return content if len(content) == size else b""

    def build_id(self) -> str:
        magic = self._read(0, 5)
        layout = _LAYOUTS.get(magic[4]) if magic[:4] == b"\x7fELF" else None
        if layout is None:
            return ""
        header = self._read(0, layout.header_bytes)
        if not header:
            return ""
        offset, count = layout.segments.unpack(header)
        if not offset:  # the file has no program headers
            return ""

        for _ in range(count):
            entry = self._read(offset, layout.segment.size)
            if not entry:
                break
            kind, start, size = layout.segment.unpack(entry)
            if kind == _PT_NOTE and start:
                note = self._find_note(start, size)
                if note:
                    return self._read_id(*note)
            offset += layout.segment.size
        return ""

    def _find_note(self, start: int, size: int) -> tuple[int, int, int] | None:
        """Find the first build-id note in a segment. Returns its offset and the sizes of its name and
        description.
        """
        if size >> 63:  # criu's pointer to the segment's end wraps around, so it finds no note
            return None
        last_note_offset = min(start + size, self._size - _NOTE.size)
        notes = self._read(start, last_note_offset + _NOTE.size - start)
        offset = 0
        while offset + _NOTE.size <= len(notes):
            name_size, description_size, kind = _NOTE.unpack_from(notes, offset)
            if kind == _NT_GNU_BUILD_ID:
                return start + offset, name_size, description_size
            offset += _NOTE.size + _padded(name_size) + _padded(description_size)
        return None

    def _read_id(self, note_offset: int, name_size: int, size: int) -> str:
        if not 0 < size <= _MAX_ID_BYTES:
            return ""
        id_bytes = self._read(note_offset + _NOTE.size + _padded(name_size), size)
        return id_bytes.ljust(_padded(size), b"\0").hex() if id_bytes else ""


def _padded(size: int) -> int:
    """Round a size up to whole words, overflowing at 32 bits as criu's ALIGN does."""
    return (size + _WORD - 1) // _WORD * _WORD & 0xFFFFFFFF
