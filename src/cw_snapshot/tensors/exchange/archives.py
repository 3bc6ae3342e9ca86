"""The zip archives of `torch.save`: uncompressed records in one folder, each aligned for `mmap`.

Each record is a local header, the data, and a descriptor with the data's checksum and size. The central
directory and three end records follow. The writer leaves a gap for each tensor, which `stored.py` fills.
"""

from __future__ import annotations

import os
import struct
import zipfile
import zlib
from itertools import accumulate
from typing import BinaryIO, NamedTuple

from cw_snapshot.tensors.exchange.errors import ImportRefusedError
from cw_snapshot.tensors.exchange.inputs import Extent
from cw_snapshot.tensors.layout import Piece

MAGIC = b"PK\3\4"
PICKLE = "data.pkl"
_LOCAL = struct.Struct("<4s5H3I2H")
"""A local header: signature, version, flags, method, time, date, checksum, compressed and plain size, and the
lengths of the name and of the extra fields."""
_CENTRAL = struct.Struct("<4s6H3I5H2I")
"""A directory entry: signature, the writer's version, the other fields of a local header, the comment's
length, disk, two attributes, and the local header's offset."""
_END64 = struct.Struct("<4sQ2H2I4Q")
"""zip64's end record: signature, remaining size, two versions, two disks, the number of records twice, and
the directory's size and offset."""
_END64_PREFIX_SIZE = 12
"""The signature and the size field, which the remaining size does not count."""
_LOCATOR = struct.Struct("<4sIQI")
"""Points to zip64's end record: signature, disk, offset, and the number of disks."""
_END = struct.Struct("<4s4H2IH")
"""The classic end record: signature, two disks, the number of records twice, the directory's size and offset,
and the comment's length."""
_EXTRA_HEADER = struct.Struct("<2sH")
"""The start of an extra field: its id and its content's length."""
_ZIP64_FIELD = b"\1\0"
_PADDING_FIELD = b"FB"
_WIDE = 0xFFFFFFFF
"""From this size or position on, a record needs zip64's fields."""
_ESCAPE = 0xFFFFFFFF
"""In a 32-bit field, this means that the real number is in a zip64 field."""
_VERSION = 45
"""Version 4.5 of the format, the first with zip64."""
_FLAGS = 1 << 3
"""The checksum follows the data, as in torch's own files."""
_DATE = 1 << 5 | 1
"""1 January 1980, the format's earliest date."""
_ALIGNMENT = 64
_CHECKED_AT_ONCE = 4 << 20
_DESCRIPTOR = b"PK\7\x08"
_CENTRAL_CHECKSUM_AT = 16
"""The offset of the checksum in a directory entry."""
_DIRECTORY_GROWTH = 24
"""The bytes of memory that a byte of an archive's directory can become."""


class FileGap(NamedTuple):
    """The place in an exported file that is left for a piece's bytes."""

    piece: Piece
    file: str
    at: int
    """The gap's offset in the file."""
    checksums_at: tuple[int, ...] = ()
    """Where in the file the CRC-32 of those bytes belongs."""


class ArchiveWriter:
    """Writes an archive from the file's current position on. Positions in the archive count from there."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._start = file.tell()
        self._directory: list[bytes] = []
        self._gaps: list[tuple[int, Piece, int]] = []
        """For each gap: its record's index in the directory, its piece, and its offset in the file."""

    def add(self, name: str, data: bytes | Piece) -> None:
        """Add a record. For a piece, leave a gap."""
        size = data.nbytes if isinstance(data, Piece) else len(data)
        path = f"archive/{name}".encode()
        header_offset = self._file.tell() - self._start
        is_zip64 = max(size, header_offset) >= _WIDE

        # The local header. Its checksum and sizes stay blank, because the descriptor has them.
        blank_size = _ESCAPE if is_zip64 else 0
        extra = _extra_field(_ZIP64_FIELD, struct.pack("<2Q", 0, 0)) if is_zip64 else b""
        unpadded_end = header_offset + _LOCAL.size + len(path) + len(extra) + _EXTRA_HEADER.size
        extra += _extra_field(_PADDING_FIELD, bytes(-unpadded_end % _ALIGNMENT))
        shared_fields = (_VERSION, _FLAGS, zipfile.ZIP_STORED, 0, _DATE)
        local_header = _LOCAL.pack(MAGIC, *shared_fields, 0, blank_size, blank_size, len(path), len(extra))
        self._file.write(local_header + path + extra)

        # The data and its descriptor.
        checksum = 0
        if isinstance(data, Piece):
            self._gaps.append((len(self._directory), data, self._file.tell()))
            self._file.seek(size, os.SEEK_CUR)
        else:
            checksum = zlib.crc32(data)
            self._file.write(data)
        self._file.write(struct.pack("<4sI2Q" if is_zip64 else "<4s3I", _DESCRIPTOR, checksum, size, size))

        # The directory entry, which `finish` writes.
        extra = _extra_field(_ZIP64_FIELD, struct.pack("<3Q", size, size, header_offset)) if is_zip64 else b""
        short_size = _ESCAPE if is_zip64 else size
        short_offset = _ESCAPE if is_zip64 else header_offset
        sizes = (short_size, short_size, len(path), len(extra))
        head = _CENTRAL.pack(b"PK\1\2", _VERSION, *shared_fields, checksum, *sizes, 0, 0, 0, 0, short_offset)
        self._directory.append(head + path + extra)

    def finish(self) -> list[FileGap]:
        """Write the directory, and return the gaps that are still to be filled."""
        directory_offset = self._file.tell() - self._start
        size = self._file.write(b"".join(self._directory))
        count = len(self._directory)

        remaining_size = _END64.size - _END64_PREFIX_SIZE
        directory_fields = (count, count, size, directory_offset)
        self._file.write(_END64.pack(b"PK\6\6", remaining_size, _VERSION, _VERSION, 0, 0, *directory_fields))
        self._file.write(_LOCATOR.pack(b"PK\6\7", 0, directory_offset + size, 1))
        short_count = min(count, 0xFFFF)
        short_fields = (short_count, short_count, min(size, _ESCAPE), min(directory_offset, _ESCAPE))
        self._file.write(_END.pack(b"PK\5\6", 0, 0, *short_fields, 0))

        # A gap's checksum belongs in two places: its descriptor and its directory entry.
        entry_offsets = list(accumulate(map(len, self._directory), initial=self._start + directory_offset))
        gaps = []
        for index, piece, start in self._gaps:
            in_descriptor = start + piece.nbytes + len(_DESCRIPTOR)
            in_directory = entry_offsets[index] + _CENTRAL_CHECKSUM_AT
            gaps.append(FileGap(piece, self._file.name, start, (in_descriptor, in_directory)))
        return gaps


def _extra_field(field_id: bytes, content: bytes) -> bytes:
    return _EXTRA_HEADER.pack(field_id, len(content)) + content


def is_sound_record(archive: bytearray, offset: int, size: int) -> bool:
    """Return whether these bytes of an archive are followed by their checksum."""
    checksum = zlib.crc32(memoryview(archive)[offset : offset + size])
    return archive.startswith(_DESCRIPTOR + checksum.to_bytes(4, "little"), offset + size)


def read_archive(archive: Extent) -> dict[str, Extent]:
    """Return the records by name, after comparing each with its checksum. `torch.load` compares none.

    :raises ValueError: the archive is damaged.
    """
    try:
        with zipfile.ZipFile(archive.stream(_DIRECTORY_GROWTH)) as zip_file:
            directory = zip_file.infolist()
    except (zipfile.BadZipFile, NotImplementedError, OSError) as error:
        # With an errno, the system has failed. Without one, zipfile has sought outside the archive.
        if isinstance(error, OSError) and error.errno:
            raise
        raise ValueError("the directory at the end of its zip archive is missing or wrong") from error

    # All records are in one top folder, whose name does not matter.
    by_name = {record.filename.partition("/")[2]: record for record in directory}
    if PICKLE not in by_name or "constants.pkl" in by_name:
        raise ImportRefusedError(
            path=archive.file.path,
            what="it is a zip archive, but no state that `torch.save` has written",
            fix="unpack an ordinary archive first. Of a TorchScript model, save the `state_dict()`",
        )
    if any(record.compress_type != zipfile.ZIP_STORED for record in directory):
        raise ImportRefusedError(
            path=archive.file.path,
            what="its records are compressed, which `torch.save` never does",
            fix="if you trust the file, load it with torch and save it again",
        )
    if len(by_name) < len(directory) or sum(record.file_size for record in directory) > archive.size:
        raise ValueError("the records of its zip archive repeat or overlap")

    # After `torch.serialization.set_crc32_options(False)`, all checksums are 0.
    has_checksums = any(record.CRC for record in directory)
    records = {}
    for name, record in by_name.items():
        magic, *_, name_size, extra_size = _LOCAL.unpack(
            archive.part(record.header_offset, _LOCAL.size).read()
        )
        content = archive.part(record.header_offset + _LOCAL.size + name_size + extra_size, record.file_size)
        is_intact = magic == MAGIC and (not has_checksums or _checksum(content) == record.CRC)
        if not is_intact:
            raise ValueError(f"its record {name[:80]!r} does not match its checksum")
        records[name] = content
    return records


def _checksum(content: Extent) -> int:
    checksum = 0
    for offset in range(0, content.size, _CHECKED_AT_ONCE):
        checksum = zlib.crc32(
            content.part(offset, min(_CHECKED_AT_ONCE, content.size - offset)).read(), checksum
        )
    return checksum
