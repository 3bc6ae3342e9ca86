"""Reads a folder of `save_pretrained` for an import: that of a model, or of a peft adapter.

Such a folder has weights, and *small files* such as config.json. The result is tagged JSON (`nesting.py`),
with a `FileTensor` for each tensor.
"""

from __future__ import annotations

import base64
import struct
from pathlib import Path
from typing import Any

from cw_snapshot._system.json_types import TypedDict, checked
from cw_snapshot.storage.documents import parse_object
from cw_snapshot.tensors.engine_names import is_adapter
from cw_snapshot.tensors.exchange.boxes import dense_strides
from cw_snapshot.tensors.exchange.errors import ImportRefusedError, reading_file
from cw_snapshot.tensors.exchange.inputs import (
    Extent,
    FileShard,
    FileTensor,
    InputFile,
    InputFolder,
    unnamed_tensor,
)
from cw_snapshot.tensors.exchange.nesting import UnsupportedObject, fields_of, leaves
from cw_snapshot.tensors.exchange.torch_file import is_torch_file, read_torch_file
from cw_snapshot.tensors.folder import ADAPTER, MODEL, is_small_file
from cw_snapshot.tensors.host_memory import require_memory
from cw_snapshot.tensors.layout import DTYPES

FILES = "pretrained_files"
"""The entry with config.json and the like, as a tuple of (name, bytes)."""
MODEL_KEY = "model"
MAX_STORED_FILES = 40 << 20
"""The most bytes of small files in a checkpoint. As base64 they must fit into a manifest."""
_LENGTH = struct.Struct("<Q")
"""The start of a safetensors file: the size of the JSON header that follows."""
MAX_JSON = 100 << 20
_BYTES_PER_JSON_VALUE = 200
"""The memory of a parsed value, with its share of what an import makes of it."""
_TEXT_COPIES = 8
"""The bytes of memory for a byte of text that is decoded and parsed, or encoded into a manifest."""
_MODEL_FILES = (MODEL, f"{MODEL}.index.json", "pytorch_model.bin", "pytorch_model.bin.index.json")
_ADAPTER_FILES = (ADAPTER, "adapter_model.bin")
_DTYPES = {dtype.safetensors: name for name, dtype in DTYPES.items()}


def weights_file(folder: InputFolder) -> str | None:
    """Return the file that transformers or peft would read first, or None if the folder has none."""
    adapter_first = is_adapter(folder.names)
    order = (*_ADAPTER_FILES, *_MODEL_FILES) if adapter_first else (*_MODEL_FILES, *_ADAPTER_FILES)
    return next((name for name in order if name in folder.names), None)


def read_pretrained(folder: InputFolder, weights: str) -> Any:
    """Return a state with the tensors under `MODEL_KEY`, and the small files under `FILES`."""
    if weights.endswith(".json"):
        model = _read_shards(folder, folder.file(weights))
    else:
        model = _read_weights(folder.file(weights))
    refuse_empty(model, folder.path / weights)
    small_files = {name: folder.file(name) for name in small_file_names(folder)}
    nbytes = sum(file.size for file in small_files.values())
    if nbytes > MAX_STORED_FILES:
        raise ImportRefusedError(
            path=folder.path,
            what=f"its files beside the weights have more than {MAX_STORED_FILES >> 20} MiB",
            fix=f"move {max(small_files, key=lambda name: small_files[name].size)} out of the folder",
        )
    require_memory(_TEXT_COPIES * nbytes, f"the files beside the weights in {folder.path}")
    files = [
        {"tuple": [name, {"bytes": base64.b64encode(file.whole.read()).decode()}]}
        for name, file in small_files.items()
    ]
    return {"dict": [[MODEL_KEY, model], [FILES, {"tuple": files}]]}


def refuse_empty(model: Any, path: Path) -> None:
    """Refuse weights without tensors: as the newest checkpoint, they would hide a real one."""
    if not any(isinstance(leaf, FileTensor | UnsupportedObject) for leaf in leaves(model)):
        raise ImportRefusedError(path=path, what="it names no tensor", fix="save or download the model again")


def small_file_names(folder: InputFolder) -> list[str]:
    paths = (folder.path / name for name in folder.names if is_small_file(name))
    return [path.name for path in paths if path.exists() and not path.is_dir()]


def _parse_json(extent: Extent) -> dict[str, Any]:
    """Parse a JSON object if the result fits into memory, where three bytes can become a hundred."""
    purpose = f"parsing {extent.file.path}"
    require_memory(2 * extent.size, purpose)
    text = bytes(extent.read())
    # An upper estimate: each nested value follows one of these characters.
    value_count = sum(map(text.count, b"[{,:"))
    require_memory(_TEXT_COPIES * extent.size + _BYTES_PER_JSON_VALUE * value_count, purpose)
    return parse_object(text)


def _read_weights(file: InputFile) -> Any:
    return read_torch_file(file.whole) if is_torch_file(file.whole) else read_safetensors(file)


class _ShardIndexJson(TypedDict):
    weight_map: dict[str, Any]


def _read_shards(folder: InputFolder, index: InputFile) -> Any:
    with reading_file(index.path):
        if index.size > MAX_JSON:
            raise ValueError("it is too large for an index")
        file_by_tensor = checked(_parse_json(index.whole), _ShardIndexJson, "the index")["weight_map"]
        shards = {name: _read_weights(folder.file(name)) for name in sorted(set(file_by_tensor.values()))}
        unsupported = [shard for shard in shards.values() if isinstance(shard, UnsupportedObject)]
        if unsupported:
            return unsupported[0]
        tensors_by_file = {name: fields_of(shard) for name, shard in shards.items()}
        missing = [
            name for name, file_name in file_by_tensor.items() if name not in tensors_by_file[file_name]
        ]
        if missing:
            raise ValueError(f"the file that it names for {missing[0][:200]!r} lacks that tensor")
    # transformers also loads tensors that the index does not list.
    return {
        "dict": [[name, tensor] for fields in tensors_by_file.values() for name, tensor in fields.items()]
    }


def is_safetensors(file: InputFile) -> bool:
    return file.whole.stream().read(_LENGTH.size + 1)[_LENGTH.size :] == b"{"


def read_safetensors(file: InputFile) -> Any:
    """Return the tensors as a mapping. The format has no checksum, so only the structure is checked."""
    with reading_file(file.path):
        (header_size,) = _LENGTH.unpack(file.whole.part(0, _LENGTH.size).read())
        if header_size > MAX_JSON:
            raise ValueError("it begins neither as safetensors nor as `torch.save` begins a file")
        table = _parse_json(file.whole.part(_LENGTH.size, header_size))
        table.pop("__metadata__", None)
        data_start = _LENGTH.size + header_size
        data = file.whole.part(data_start, file.size - data_start)

        pairs: list[list[Any]] = []
        covered = 0
        for name, description in sorted(table.items(), key=lambda row: row[1]["data_offsets"]):
            start, end = description["data_offsets"]
            part = data.part(start, end - start)
            if start != covered:
                raise ValueError("its tensors overlap or leave a gap")
            covered = end
            dtype = _DTYPES.get(str(description["dtype"]))
            if dtype is None:
                pairs.append([name, UnsupportedObject(f"a tensor of {str(description['dtype'])[:20]!a}")])
                continue
            whole = unnamed_tensor(dtype, description["shape"])
            if whole.nbytes != part.size:
                raise ValueError(f"the bytes of {name[:200]!r} don't fit its shape")
            pairs.append([name, FileTensor(whole, [FileShard(whole, part, dense_strides(whole.shape))])])
        if covered != data.size:
            raise ValueError("it has bytes behind its last tensor")
    return {"dict": pairs}
