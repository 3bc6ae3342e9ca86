"""The entries of a file of tensors, as a donor or the mirror writes them.

An entry has one parameter and its optimizer state, as parts by name. In the file it is a pickled header, the
bytes of its tensors, and from a donor the header's checksum. The file ends with the entries' offsets.
"""

from __future__ import annotations

import pickle
import zlib
from collections.abc import Mapping
from typing import IO, Any, Callable, Literal, NamedTuple, Optional, Union

import torch

from .. import marks

_HEADER_MAGIC = b"cw-head1"
"""Follows a donor's entry, with its header's checksum.

The older release a357bd17 writes and reads neither, so a header without this magic is accepted unchecked.
"""

_TensorHeader = tuple[tuple[Any, ...], Optional[int], int]
"""A tensor's shape and dtype, its checksum, and how often the glue has written it since the last step."""
_PartHeader = Union[tuple[Literal["value"], Any], tuple[Literal["tensor"], _TensorHeader]]
_CountWrites = Callable[[Any], int]


class SavedEntry(NamedTuple):
    """One entry of a file of tensors: its pickled header, and the tensors whose bytes follow that."""

    header: bytes
    tensors: list[Any]


def write_entry(file: IO[bytes], entry: Mapping[str, Any], count_writes: _CountWrites) -> None:
    tensor_bytes = {name: marks.bytes_of(part) for name, part in entry.items() if torch.is_tensor(part)}
    checksums = {name: zlib.crc32(contents) for name, contents in tensor_bytes.items()}
    header = _header(entry, checksums, count_writes)
    file.writelines([header, *tensor_bytes.values(), _header_checksum(header)])


def without_checksums(entry: Mapping[str, Any], count_writes: _CountWrites) -> SavedEntry:
    return SavedEntry(
        _header(entry, {}, count_writes), [part for part in entry.values() if torch.is_tensor(part)]
    )


class SavedEntryReader:
    """Reads the entry of the parameter at `position`. Its tensors must be read in the order of `parts`."""

    def __init__(self, file: IO[bytes], offset: int, position: int, *, has_checksums: bool) -> None:
        self._file = file
        self._offset = offset
        self._position = position
        self._has_checksums = has_checksums
        file.seek(offset)
        self.parts: dict[str, _PartHeader] = pickle.load(file)  # noqa: S301 - written by a rank of this job
        self._header_bytes = file.tell() - offset

    def read_into(self, tensor: Any, header: _TensorHeader) -> int:
        """Overwrite a tensor with the next one of the file, and return the header's count of writes."""
        form, checksum, writes = header
        contents = self._file.read(marks.local(tensor).nbytes)
        actual_checksum = zlib.crc32(contents) if self._has_checksums else None
        if form != _form(tensor) or checksum != actual_checksum:
            raise ValueError(f"the rescued state of parameter {self._position} is damaged")
        marks.overwrite(tensor, contents)
        return writes

    def finish(self) -> None:
        """After the last tensor, check the header, which has the state that is no tensor."""
        if not self._has_checksums:
            return
        file = self._file
        stored = file.read(len(_header_checksum(b"")))
        file.seek(self._offset)
        if stored.startswith(_HEADER_MAGIC) and stored != _header_checksum(file.read(self._header_bytes)):
            raise ValueError("the rescued state of an optimizer is damaged")


def _header(entry: Mapping[str, Any], checksums: Mapping[str, int], count_writes: _CountWrites) -> bytes:
    parts: dict[str, _PartHeader] = {}
    for name, part in entry.items():
        if torch.is_tensor(part):
            parts[name] = ("tensor", (_form(part), checksums.get(name), count_writes(part)))
        else:
            parts[name] = ("value", part)
    return pickle.dumps(parts)


def _header_checksum(header: bytes) -> bytes:
    return _HEADER_MAGIC + zlib.crc32(header).to_bytes(4, "little")


def _form(tensor: Any) -> tuple[Any, ...]:
    return tuple(marks.local(tensor).shape), tensor.dtype
