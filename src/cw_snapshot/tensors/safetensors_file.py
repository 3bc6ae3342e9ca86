"""Lays out a safetensors file, and keeps the weights' version in the metadata of its header."""

from __future__ import annotations

import json
import math
import mmap
import os
import re
import struct
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import accumulate
from pathlib import Path
from typing import Any, BinaryIO

import numpy as np

from cw_snapshot._system.json_types import TypedDict, checked
from cw_snapshot.storage.documents import parse_object
from cw_snapshot.tensors.engine_names import EngineNames
from cw_snapshot.tensors.following import Arrays, WeightsVersion
from cw_snapshot.tensors.layout import DTYPES, Piece

_LENGTH = struct.Struct("<Q")
"""The start of a safetensors file: the size of the JSON header that follows."""
_METADATA_ROOM = 512
"""The bytes of a header that are kept for the version, so that another fits in the same place."""
_METADATA = re.compile(rb'\{"__metadata__":(\{[^{}]*\})')


class _VersionHeaderJson(TypedDict):
    cw_snapshot_name: str
    cw_snapshot_id: str
    cw_snapshot_version: str
    cw_snapshot_state: str


def read_version(file: Path) -> WeightsVersion | None:
    """Return what the header says; None if there is no such file, or it is not ours."""
    with suppress(FileNotFoundError, ValueError), file.open("rb") as stream:
        match = _METADATA.match(stream.read(_LENGTH.size + _METADATA_ROOM), _LENGTH.size)
        if match:
            fields = checked(parse_object(match[1]), _VersionHeaderJson)
            number = int(fields["cw_snapshot_version"]) if fields["cw_snapshot_version"] else None
            return WeightsVersion(
                fields["cw_snapshot_name"], fields["cw_snapshot_id"], number, fields["cw_snapshot_state"]
            )
    return None


class SafetensorsLayout:
    """Where these tensors lie behind a safetensors file's header. The widest elements come first, so all are
    aligned.
    """

    def __init__(self, tensors: Sequence[Piece]) -> None:
        ordered = sorted(tensors, key=lambda tensor: (-tensor.width, tensor.name))
        boundaries = list(accumulate((tensor.nbytes for tensor in ordered), initial=0))
        self._offsets = dict(zip(ordered, boundaries, strict=False))
        self.tensors = ordered
        """In the order of their bytes."""
        self.data_size = boundaries[-1]

    def new_header(self, names: EngineNames) -> bytes:
        """Return a header that names no version yet. Raises ValueError if two tensors get one name."""
        table: dict[str, Any] = {"__metadata__": {"format": "pt"}}
        for tensor, offset in self._offsets.items():
            start = offset
            for name, shape in names.parts_of(tensor):
                if name in table:
                    raise ValueError(f"two tensors would be called {name[:200]!r}")
                end = start + math.prod(shape) * tensor.width
                table[name] = {
                    "dtype": DTYPES[tensor.dtype].safetensors,
                    "shape": shape,
                    "data_offsets": [start, end],
                }
                start = end
        text = _json(table)
        size = _LENGTH.size + _METADATA_ROOM + len(text)
        size += -size % mmap.PAGESIZE
        return _LENGTH.pack(size - _LENGTH.size) + text.ljust(size - _LENGTH.size)

    def file_size(self, stream: BinaryIO) -> int:
        return _header_size(stream) + self.data_size

    def fits(self, stream: BinaryIO) -> bool:
        """Return whether the file has exactly the size for its header and these tensors."""
        return os.fstat(stream.fileno()).st_size == self.file_size(stream)

    def map(self, stream: BinaryIO, access: int) -> Arrays:
        start = _header_size(stream)
        data = np.frombuffer(mmap.mmap(stream.fileno(), start + self.data_size, access=access), np.uint8)
        return {tensor: data[start + offset :][: tensor.nbytes] for tensor, offset in self._offsets.items()}


def _header_size(stream: BinaryIO) -> int:
    (length,) = _LENGTH.unpack(os.pread(stream.fileno(), _LENGTH.size, 0))
    return _LENGTH.size + int(length)


def write_version(stream: BinaryIO, version: WeightsVersion) -> None:
    """Replace the metadata in a file's header. The table of tensors stays as the keyframe has made it."""
    size = _header_size(stream)
    text = os.pread(stream.fileno(), size - _LENGTH.size, _LENGTH.size)
    match = _METADATA.match(text)
    assert match
    metadata = _VersionHeaderJson(
        cw_snapshot_name=version.name,
        cw_snapshot_id=version.id,
        cw_snapshot_version="" if version.version is None else str(version.version),
        cw_snapshot_state=version.state,
    )
    new_text = text[: match.start(1)] + _json({"format": "pt", **metadata}) + text[match.end(1) :].rstrip()
    stream.seek(_LENGTH.size)
    stream.write(new_text.ljust(len(text)))
    stream.flush()


def _json(document: Mapping[str, Any]) -> bytes:
    return json.dumps(document, separators=(",", ":")).encode()
