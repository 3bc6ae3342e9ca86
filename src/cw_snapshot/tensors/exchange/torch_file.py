"""Reading and writing what `torch.save` writes. A DCP folder holds one such file for each shard."""

from __future__ import annotations

import struct
from typing import Any, BinaryIO

from cw_snapshot.tensors.exchange.archives import MAGIC, PICKLE, ArchiveWriter, FileGap, read_archive
from cw_snapshot.tensors.exchange.errors import ImportRefusedError, reading_file
from cw_snapshot.tensors.exchange.from_pickle import KNOWN_NAMES, STORAGE_DTYPES, PickleConverter, storage_of
from cw_snapshot.tensors.exchange.inputs import Extent
from cw_snapshot.tensors.exchange.nesting import UnsupportedObject
from cw_snapshot.tensors.exchange.pickle_parser import PickleParser
from cw_snapshot.tensors.exchange.to_pickle import PickleBuilder
from cw_snapshot.tensors.layout import DTYPES

_OLD_MAGIC = b"\x8a\x0a" + (0x1950A86A20F9469CFC6C).to_bytes(10, "little")
"""The pickled magic number that begins the format before torch 1.6, which many published models have."""
_PICKLE_START = b"\x80"
_ELEMENT_COUNT = struct.Struct("<Q")
_HEAD_SIZE = 32


def write_torch_file(file: BinaryIO, builder: PickleBuilder, pickled: bytes) -> list[FileGap]:
    """Write a pickle, and the storages that its builder has noted, from the file's current position on.

    Return the gaps that are left for tensors.
    """
    archive = ArchiveWriter(file)
    for name, data in ((PICKLE, pickled), ("byteorder", b"little"), ("version", b"3\n")):
        archive.add(name, data)
    for key, storage in enumerate(builder.storages):
        archive.add(f"data/{key}", storage)
    return archive.finish()


def is_torch_file(data: Extent) -> bool:
    head = data.part(0, min(data.size, _HEAD_SIZE)).read()
    return head.startswith(MAGIC) or (head.startswith(_PICKLE_START) and _OLD_MAGIC in head)


def read_torch_file(data: Extent) -> Any:
    """Return the saved value, with `FileTensor` and `UnsupportedObject` leaves."""
    with reading_file(data.file.path):
        if not is_torch_file(data):
            raise ValueError("it does not begin as `torch.save` begins a file")
        if data.part(0, len(MAGIC)).read() == MAGIC:
            records = read_archive(data)
            if "byteorder" in records:
                _require_little_endian(data, records["byteorder"].stream().read(_HEAD_SIZE) == b"little")
            parser = PickleParser(records[PICKLE])
            pickled = parser.parse()
            pickle_size = parser.position
            storages = {name.removeprefix("data/"): record for name, record in records.items()}
        else:
            parser = PickleParser(data)
            pickled, pickle_size, storages = _read_old_format(data, parser)
        converter = PickleConverter(pickle_size, storages.__getitem__)
        value = converter.value(pickled)

    # An unknown name that the converter has not met is imported without being part of the value. No ordinary
    # pickle does that, so nothing in such a file is trusted.
    unknown_names = parser.names - KNOWN_NAMES
    if unknown_names and not converter.refused:
        return UnsupportedObject(min(unknown_names))
    return value


def _read_old_format(data: Extent, parser: PickleParser) -> tuple[Any, int, dict[str, Extent]]:
    """Return the parsed object, the size of the pickles, and the storages by key.

    The file has five pickles, and then for each storage its number of elements and its bytes.
    """
    _magic, _version, system, pickled, keys = (parser.parse() for _ in range(5))
    _require_little_endian(data, any(key == "little_endian" and flag is True for key, flag in system.pairs()))
    storage_classes = {key: kind for kind, key, _ in map(storage_of, parser.persistent)}
    pickle_size = parser.position
    offset = pickle_size
    storages = {}
    for key in keys:
        if type(key) is not str or storage_classes.get(key) not in STORAGE_DTYPES:
            raise ValueError("it has a storage of an unknown type")
        (count,) = _ELEMENT_COUNT.unpack(data.part(offset, _ELEMENT_COUNT.size).read())
        offset += _ELEMENT_COUNT.size
        dtype = STORAGE_DTYPES[storage_classes[key]]
        storages[key] = data.part(offset, count * DTYPES[dtype].width)
        offset += storages[key].size
    return pickled, pickle_size, storages


def _require_little_endian(data: Extent, is_little_endian: bool) -> None:
    if not is_little_endian:
        raise ImportRefusedError(
            path=data.file.path,
            what="a big-endian machine wrote it",
            fix="load the file with torch on this machine, and save it again",
        )
