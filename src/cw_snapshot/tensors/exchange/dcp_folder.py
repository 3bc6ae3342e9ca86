"""Reading and writing the folders of `FileSystemWriter` in DCP (`torch.distributed.checkpoint`).

`.metadata` is a pickle of DCP's classes. It says where in the other files each shard and each other value
lies, and those bytes are what `torch.save` writes.

An *entry* is one named tensor or other value of the state. A `Piece`, or *box*, is a range of a tensor's
indexes, and an `Extent` is a range of a file's bytes. torch is not imported: pickles are built from tagged
JSON such as `{"dict": pairs}` (`to_pickle.py`), and parsed without being run (`pickle_parser.py`).
"""

from __future__ import annotations

import pickle
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from itertools import count
from pathlib import Path
from typing import Any, BinaryIO

from cw_snapshot.tensors.exchange.archives import PICKLE, is_sound_record
from cw_snapshot.tensors.exchange.boxes import check_cover, cut
from cw_snapshot.tensors.exchange.errors import ImportRefusedError, reading_file
from cw_snapshot.tensors.exchange.from_pickle import KNOWN_NAMES
from cw_snapshot.tensors.exchange.inputs import (
    Extent,
    FileShard,
    FileTensor,
    InputFolder,
    checked_shape,
    unnamed_tensor,
)
from cw_snapshot.tensors.exchange.nesting import FlatState, UnsupportedObject, described, parse_path
from cw_snapshot.tensors.exchange.pickle_parser import DICT, PickledCall, PickleParser
from cw_snapshot.tensors.exchange.stored import StoredState
from cw_snapshot.tensors.exchange.to_pickle import PickleBuilder, PickleOpcodes
from cw_snapshot.tensors.exchange.torch_file import is_torch_file, read_torch_file, write_torch_file
from cw_snapshot.tensors.layout import DTYPES, ByteArray, Piece, Shape

METADATA = ".metadata"
LARGEST_SHARD = 256 << 20
"""`dcp.load` reads each shard whole, even if a rank needs only a part of that shard."""
_FILE_SIZE = 4 << 30
"""From this size on, the next shard begins another file."""
_SMALL_SHARD = 4 << 20
"""Up to this size, parsing a shard's archive costs more than reading its bytes."""
_LONGEST_HEAD = 4096
"""The most bytes before a shard's tensor that `_ShardOpener` keeps for comparing."""
_MAX_ATTRIBUTES = 100
_CLASSES = "torch.distributed.checkpoint.metadata."
_STORAGE_INFO = "torch.distributed.checkpoint.filesystem._StorageInfo"
_METADATA_NAMES = {
    *(_CLASSES + name for name in ("Metadata", "MetadataIndex", "StorageMeta", "TensorProperties")),
    *(f"{_CLASSES}{kind}StorageMetadata" for kind in ("Tensor", "Bytes", "Chunk")),
    f"{_CLASSES}_MEM_FORMAT_ENCODING",
    "torch.serialization._get_layout",
    "builtins.getattr",  # how some versions of Python pickle a member of an enum
    _STORAGE_INFO,
}


# --- writing ------------------------------------------------------------------------------------


def write_dcp_folder(folder: Path, stored: StoredState, create: Callable[[Path], BinaryIO]) -> None:
    """Write the entries of `stored.flat`. The ranks' pieces stay shards, so that no rank must read all."""
    entries = stored.flat.entries
    shards = {name: _shards(stored, entry) for name, entry in entries.items() if isinstance(entry, Piece)}
    gaps = []
    metadata_builder = PickleBuilder()
    places = []
    file_names = (f"__0_{number}.distcp" for number in count())

    # Each shard of a tensor, and each other value, becomes an archive of its own within a file.
    contents = ((name, content) for name, entry in entries.items() for content in shards.get(name, [entry]))
    pending = next(contents, None)
    while pending:
        file_name = next(file_names)
        with create(folder / file_name) as file:
            start = file.tell()
            while pending and start < _FILE_SIZE:
                name, content = pending
                builder = PickleBuilder()
                gaps += write_torch_file(file, builder, builder.document(content))
                size = file.tell() - start
                places.append(_storage_entry(metadata_builder, name, content, file_name, start, size))
                start += size
                pending = next(contents, None)

    metadata = _object(
        metadata_builder,
        _CLASSES + "Metadata",
        state_dict_metadata={
            "dict": [[name, _description(metadata_builder, shards.get(name))] for name in entries]
        },
        planner_data={"dict": [[name, stored.flat.paths.get(name, (name,))] for name in entries]},
        storage_data={"dict": places},
        storage_meta=None,
        version="1.0.0",
    )
    with create(folder / METADATA) as file:
        file.write(metadata_builder.document(metadata))
    # So far the files have only a gap for each tensor. This fetches the bytes into the gaps.
    stored.fill(gaps)


def _storage_entry(
    builder: PickleBuilder, name: str, content: Any, file_name: str, start: int, size: int
) -> list[PickleOpcodes]:
    """Return a key and a value of `Metadata.storage_data`, which say where a shard or a value lies."""
    shard_offsets = {"torch.Size": content.offsets} if isinstance(content, Piece) else None
    index = _object(builder, _CLASSES + "MetadataIndex", fqn=name, offset=shard_offsets, index=None)
    return [index, _object(builder, _STORAGE_INFO, relative_path=file_name, offset=start, length=size)]


def _shards(stored: StoredState, whole: Piece) -> list[Piece]:
    """Return the boxes in which a tensor is written. An empty tensor is one box."""
    return [box for piece in stored.shards(whole.name) for box in cut(piece, LARGEST_SHARD)] or [whole]


def _object(builder: PickleBuilder, name: str, **fields: Any) -> PickleOpcodes:
    return builder.instance(name, {"dict": list(fields.items())})


def _description(builder: PickleBuilder, shards: list[Piece] | None) -> PickleOpcodes:
    """Return DCP's metadata for a tensor with these shards or, for None, for a value that is no tensor."""
    if shards is None:
        return PickleOpcodes(
            builder.name(_CLASSES + "BytesStorageMetadata") + pickle.EMPTY_TUPLE + pickle.NEWOBJ
        )
    layout = builder.call("torch.serialization._get_layout", "torch.strided")
    contiguous = builder.call(_CLASSES + "_MEM_FORMAT_ENCODING", 0)
    # The state of TensorProperties: dtype, layout, requires_grad, memory_format, pin_memory.
    properties = (builder.dtype(shards[0].dtype), layout, False, contiguous, False)
    boxes = [({"torch.Size": shard.offsets}, {"torch.Size": shard.sizes}) for shard in shards]
    return _object(
        builder,
        _CLASSES + "TensorStorageMetadata",
        properties=builder.instance(_CLASSES + "TensorProperties", properties),
        size={"torch.Size": shards[0].shape},
        chunks=[
            _object(builder, _CLASSES + "ChunkStorageMetadata", offsets=offsets, sizes=sizes)
            for offsets, sizes in boxes
        ],
    )


# --- reading ------------------------------------------------------------------------------------


def read_dcp_folder(folder: InputFolder, left_out: list[str]) -> FlatState:
    """Return the entries, each tensor as a whole. Note in `left_out` the foreign classes of `.metadata`."""
    file = folder.file(METADATA)
    flat = FlatState()
    with reading_file(file.path):
        parser = PickleParser(file.whole)
        pickled = parser.parse()
        left_out += [
            described(METADATA, name) for name in sorted(parser.names - KNOWN_NAMES - _METADATA_NAMES)
        ]
        # If the whole pickle is of a foreign class, the caller refuses the empty result, and names the class.
        is_dcp_metadata = getattr(pickled, "name", None) == _CLASSES + "Metadata"
        if left_out and not is_dcp_metadata:
            return flat

        metadata = _fields(pickled)
        places = _item_extents(folder, metadata["storage_data"])
        shard_budget = file.size
        for name, description in _by_name(metadata["state_dict_metadata"]):
            if description.name == _CLASSES + "BytesStorageMetadata":
                flat.entries[name] = _read_item(places.pop((name, None)))
                continue
            fields = _fields(description)
            shard_budget -= len(fields["chunks"])  # a pickle can give all tensors one long list
            if shard_budget < 0:
                raise ValueError("it lists more shards than it has bytes")
            flat.entries[name] = _read_tensor(name, fields, places)
        # Other planners than the default keep anything here, or nothing.
        paths = metadata.get("planner_data")
        if isinstance(paths, PickledCall) and paths.name == DICT:
            flat.paths = {name: parse_path(path) for name, path in _by_name(paths) if name in flat.entries}
    return flat


def _by_name(mapping: PickledCall) -> Iterator[tuple[str, Any]]:
    for name, value in mapping.pairs():
        if type(name) is not str:
            raise ValueError("it has a name that is no text")
        yield name, value


def _fields(instance: PickledCall) -> dict[str, Any]:
    if len(instance.state.items) > _MAX_ATTRIBUTES:
        raise ValueError("one of its objects has too many attributes")
    return dict(_by_name(instance.state))


def _parse_size(call: PickledCall) -> Shape:
    return checked_shape(call.arguments[0])


def _item_extents(folder: InputFolder, storage_data: PickledCall) -> dict[tuple[str, Shape | None], Extent]:
    """Return where each item's bytes lie, by its name and its shard's offsets (None if it is no tensor)."""
    places = {}
    for key, place in storage_data.pairs():
        index = _fields(key)
        location = _fields(place)
        if place.name != _STORAGE_INFO or location.get("transform_descriptors"):
            raise _other_writer_error(folder.path)
        if type(index["fqn"]) is not str or type(location["relative_path"]) is not str:
            raise ValueError("it has a name that is no text")
        file = folder.file(location["relative_path"])
        offsets = None if index.get("offset") is None else _parse_size(index["offset"])
        with reading_file(file.path):
            places[index["fqn"], offsets] = file.whole.part(location["offset"], location["length"])
    if sum(place.size for place in places.values()) > sum(file.size for file in folder.opened.values()):
        raise ValueError("its shards overlap in their files")
    return places


def _other_writer_error(path: Path) -> ImportRefusedError:
    return ImportRefusedError(
        path=path,
        what="it was written with extensions, as safetensors or by another writer than `FileSystemWriter`",
        fix="load the checkpoint with its own reader, and save it with `cw_snapshot.torch.Writer`",
    )


def _read_item(extent: Extent) -> Any:
    # safetensors begins with a length of 8 bytes, and then a JSON object.
    if not is_torch_file(extent) and extent.stream().read(9)[8:] == b"{":
        raise _other_writer_error(extent.file.path)
    return read_torch_file(extent)


def _read_tensor(
    name: str, description: dict[str, Any], places: dict[tuple[str, Shape | None], Extent]
) -> Any:
    """Return a `FileTensor`, or an `UnsupportedObject`. Its shards are removed from `places`."""
    properties = description["properties"]
    pickled_dtype = properties.state[0] if type(properties.state) is tuple else _fields(properties)["dtype"]
    dtype = pickled_dtype.name.removeprefix("torch.")
    if dtype not in DTYPES:
        return UnsupportedObject(f"a tensor of {pickled_dtype.name}")

    whole = replace(unnamed_tensor(dtype, _parse_size(description["size"])), name=name)
    shards: list[_LazyShard] = []
    opener = _ShardOpener()
    for chunk in map(_fields, description["chunks"]):
        box = Piece(name, dtype, whole.shape, _parse_size(chunk["offsets"]), _parse_size(chunk["sizes"]))
        if not len(box.offsets) == len(box.sizes) == len(whole.shape):
            raise ValueError(f"a shard of {name[:200]!r} has other dimensions than its tensor")
        if not box.nbytes:
            continue
        extent = places.pop((name, box.offsets))
        # Only a shard tells the tensor's class, so the first is opened now. The others wait until needed.
        opened_shard = None
        if not shards:
            opened_shard = opener.open(box, extent)
            if isinstance(opened_shard, UnsupportedObject):
                return opened_shard
        shards.append(_LazyShard(box, extent, opener, opened=opened_shard))
    check_cover(whole, [shard.box for shard in shards])
    return FileTensor(whole, shards)


class _ShardOpener:
    """Checks the shards of one tensor. Their archives mostly differ only in the tensor's bytes, so an archive
    that begins like one that was parsed is not parsed again.
    """

    def __init__(self) -> None:
        self._parsed: dict[tuple[Shape, int], tuple[bytearray, FileShard]] = {}
        """By a box's sizes and its archive's size: the archive's bytes before the tensor, and the shard."""

    def open(self, box: Piece, extent: Extent) -> FileShard | UnsupportedObject:
        cache_key = (box.sizes, extent.size)
        if cache_key in self._parsed:
            head, parsed_shard = self._parsed[cache_key]
            archive = extent.read()
            if archive.startswith(head) and is_sound_record(archive, len(head), parsed_shard.data.size):
                return FileShard(box, extent.part(len(head), parsed_shard.data.size), parsed_shard.strides)

        tensor = _read_item(extent)
        if isinstance(tensor, UnsupportedObject):
            return tensor
        shard = tensor.shards[0] if isinstance(tensor, FileTensor) else None
        if not isinstance(shard, FileShard) or (shard.box.dtype, shard.box.shape) != (box.dtype, box.sizes):
            raise ValueError(f"a shard of {box.name[:200]!r} is not the tensor that the metadata describes")

        head_size = shard.data.at - extent.at
        if extent.size <= _SMALL_SHARD and head_size <= _LONGEST_HEAD:
            head = extent.part(0, head_size).read()
            # An equal head shows an equal tensor only if the pickle is within the head.
            if PICKLE.encode() in head:
                self._parsed[cache_key] = (head, shard)
        return replace(shard, box=box)


@dataclass(slots=True)
class _LazyShard:
    """A shard that is checked when its bytes are first wanted, so that they come from the disk only once."""

    box: Piece
    data: Extent
    opener: _ShardOpener
    opened: FileShard | UnsupportedObject | None
    lock: threading.Lock = field(default_factory=threading.Lock)

    def gather(self, part: Piece, target: ByteArray) -> None:
        with self.lock, reading_file(self.data.file.path):
            if self.opened is None:
                self.opened = self.opener.open(self.box, self.data)
            if isinstance(self.opened, UnsupportedObject):
                raise ValueError(f"only some shards of {self.box.name[:200]!r} are plain tensors")
        self.opened.gather(part, target)
