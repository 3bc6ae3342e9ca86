"""The folders of `save_pretrained` and `from_pretrained`, for models and for peft's adapters.

Such a folder has weights, and *small files* such as config.json. The first half of this module reads a folder
for an import. The second half chooses the tensors, names and files of an export, which `exporting.py` writes.

A *state* is a checkpoint's content as tagged JSON, such as `{"dict": [[key, value]]}` (`nesting.py`). Its
tensors are `FileTensor`s in an import and `Piece`s in an export. Neither holds the bytes.
"""

from __future__ import annotations

import base64
import json
import logging
import os
import re
import struct
import subprocess
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from cw_snapshot._system.json_types import TypedDict, checked
from cw_snapshot.storage.documents import parse_object
from cw_snapshot.tensors.engine_names import (
    ADAPTER_CONFIG,
    MODEL_CONFIG,
    EngineNames,
    adapter_names,
    is_adapter,
    unmerged_adapter_name,
)
from cw_snapshot.tensors.exchange.boxes import dense_strides
from cw_snapshot.tensors.exchange.errors import (
    ExportRefusedError,
    ImportDamagedError,
    ImportRefusedError,
    reading_file,
)
from cw_snapshot.tensors.exchange.inputs import (
    Extent,
    FileShard,
    FileTensor,
    InputFile,
    InputFolder,
    unnamed_tensor,
)
from cw_snapshot.tensors.exchange.nesting import (
    KeyPath,
    UnsupportedObject,
    dotted,
    fields_of,
    leaves,
    rebuilt,
    tag_of,
)
from cw_snapshot.tensors.exchange.torch_file import is_torch_file, read_torch_file
from cw_snapshot.tensors.folder import ADAPTER, MODEL, is_small_file
from cw_snapshot.tensors.host_memory import require_memory
from cw_snapshot.tensors.layout import DTYPES, Piece, unwrapped_names

FILES = "pretrained_files"
"""The entry with config.json and the like, as a tuple of (name, bytes)."""
_TOKENIZER_PREFIX = "tokenizer_files."
MODEL_KEY = "model"
MAX_STORED_FILES = 40 << 20
"""The most bytes of small files in a checkpoint. As base64 they must fit into a manifest."""
_LENGTH = struct.Struct("<Q")
"""The start of a safetensors file: the size of the JSON header that follows."""
_MAX_JSON = 100 << 20
_BYTES_PER_JSON_VALUE = 200
"""The memory of a parsed value, with its share of what an import makes of it."""
_TEXT_COPIES = 8
"""The bytes of memory for a byte of text that is decoded and parsed, or encoded into a manifest."""
_MODEL_FILES = (MODEL, f"{MODEL}.index.json", "pytorch_model.bin", "pytorch_model.bin.index.json")
_ADAPTER_FILES = (ADAPTER, "adapter_model.bin")
_DTYPES = {dtype.safetensors: name for name, dtype in DTYPES.items()}
_PEFT_NAME = re.compile(r"base_model\.|prompt_embeddings$")
_UNSAVED_PEFT_NAME = re.compile(r"\.(modules_to_save|original_module|lora_magnitude_vector\.[^.]+)\.")
_CHECK_SECONDS = 600
_log = logging.getLogger("cw_snapshot")


# --- reading ------------------------------------------------------------------------------------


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
    small_files = {name: folder.file(name) for name in _small_files(folder)}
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


def _small_files(folder: InputFolder) -> list[str]:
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
        if index.size > _MAX_JSON:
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
        if header_size > _MAX_JSON:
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


# --- writing ------------------------------------------------------------------------------------


def tokenizer_files(entries: Mapping[str, Any]) -> dict[str, Piece]:
    """Return the files of a Trainer's tokenizer by name. A name that could lead elsewhere is left out."""
    files = {
        key.removeprefix(_TOKENIZER_PREFIX): entry
        for key, entry in entries.items()
        if key.startswith(_TOKENIZER_PREFIX) and isinstance(entry, Piece)
    }
    return {name: entry for name, entry in files.items() if is_small_file(name)}


def stored_files(state: Any) -> dict[str, bytes]:
    """Return the small files that a state has. A wrong form raises one of `MALFORMED`."""
    files = {}
    for pair in fields_of(state).get(FILES, {"tuple": []})["tuple"]:
        name, data = pair["tuple"]
        if not is_small_file(name):
            raise ValueError(f"{FILES} has {name[:200]!r}, which is no plain name of a small file")
        files[name] = base64.b64decode(data["bytes"], validate=True)
    return files


def files_in(path: Path, *, follow_links: bool) -> dict[str, bytes]:
    """Return the small files of a folder that the user has named. Links are treated as in an import."""
    folder = InputFolder(path, follow_links=follow_links)
    try:
        files = {name: folder.file(name) for name in _small_files(folder) if (path / name).is_file()}
        nbytes = sum(file.size for file in files.values())
        if nbytes > _MAX_JSON:
            raise ExportRefusedError(
                what=f"the files of {path} beside weights have more than {_MAX_JSON >> 20} MiB",
                fix="give --files a folder with only config.json, the tokenizer and the like",
            )
        require_memory(2 * nbytes, f"the files of {path}")
        return {name: bytes(file.whole.read()) for name, file in files.items()}
    except (ImportRefusedError, ImportDamagedError) as error:
        what = f"in {path}, {error.fields['what']}"
        fix = error.fix.rstrip(".") if isinstance(error, ImportRefusedError) else "export it again"
        raise ExportRefusedError(what=what, fix=fix) from error


def model_tensors(state: Any, prefix: str | None) -> dict[str, Piece]:
    """Return the tensors under `prefix`, by the names that they have in the model."""
    tensors_by_path: dict[KeyPath, Any] = {}

    def note(path: KeyPath, leaf: Any) -> None:
        if isinstance(leaf, Piece) or tag_of(leaf) == "subclass":
            tensors_by_path[path] = leaf

    # This only visits each leaf. The rebuilt state is not needed.
    rebuilt(state, note)

    if prefix is None:
        prefix = _default_prefix(tensors_by_path)

    stem = prefix.removesuffix(".") + "." if prefix else ""
    tensors = {
        dotted(path).removeprefix(stem): tensor
        for path, tensor in tensors_by_path.items()
        if dotted(path).startswith(stem)
    }
    if not tensors:
        prefixes = sorted({dotted(path).partition(".")[0][:80] for path in tensors_by_path})
        raise ExportRefusedError(
            what=f"it has no tensors under {stem!r}", fix=f"give --prefix one of these: {prefixes[:10]!a}"
        )
    for name, tensor in tensors.items():
        if not isinstance(tensor, Piece) or DTYPES[tensor.dtype].safetensors is None:
            kind = tensor.dtype if isinstance(tensor, Piece) else dotted(tensor["subclass"][:2])
            raise ExportRefusedError(
                what=f"safetensors can't hold {name[:200]!a}, a tensor of {kind[:200]!a}",
                fix="load the checkpoint with a Reader, and call the model's `save_pretrained`",
            )
    return {plain: tensors[name] for name, plain in unwrapped_names(tensors).items()}


def _default_prefix(tensors_by_path: Mapping[KeyPath, Any]) -> str:
    """Return the key under which a state has its model, or "" if the whole state is the model."""
    # It must be a key of the nested state, not just the start of some names: a flat state of Llama has
    # `model.norm.weight` beside `lm_head.weight`.
    top_keys = {str(path[0]) for path in tensors_by_path if len(path) > 1}
    if "unfrozen" in top_keys:
        raise ExportRefusedError(
            what="it has trained parameters beside its adapter, which an adapter's folder can't hold",
            fix="export it with --to torch, or add --prefix model to export the adapter alone",
        )
    return next((key for key in (MODEL_KEY, "state_dict") if key in top_keys), "")


def as_loaded(tensors: Mapping[str, Piece], files: dict[str, bytes]) -> dict[str, Piece]:
    """Return the tensors by the names that their loader reads, and keep only that loader's config in `files`.

    :raises ExportRefusedError: the config is missing, or the names fit neither a model nor an adapter.
    """
    is_peft_adapter = ADAPTER_CONFIG in files and all(_PEFT_NAME.match(name) for name in tensors)
    files.pop(MODEL_CONFIG if is_peft_adapter else ADAPTER_CONFIG, None)
    if not is_peft_adapter and MODEL_CONFIG not in files:
        raise ExportRefusedError(
            what=f"`from_pretrained` needs {MODEL_CONFIG}, or {ADAPTER_CONFIG} and peft's names",
            fix="give --files a folder with the model's config and tokenizer",
        )
    unreadable_name = unmerged_adapter_name(tensors, files)
    unreadable_name = unreadable_name or next(filter(_UNSAVED_PEFT_NAME.search, tensors), None)
    if unreadable_name:
        raise ExportRefusedError(
            what="it has a model with a peft adapter within. "
            f"No loader reads names like {unreadable_name[:200]!a}",
            fix="load the checkpoint with a Reader, and call the model's `save_pretrained`",
        )
    return _by_saved_adapter_name(tensors) if is_peft_adapter else dict(tensors)


def _by_saved_adapter_name(tensors: Mapping[str, Piece]) -> dict[str, Piece]:
    """Return an adapter's tensors by the names under which peft saves them."""
    named_tensors = {name: replace(tensor, name=name) for name, tensor in tensors.items()}
    names = adapter_names(list(named_tensors.values()))
    by_saved_name = {}
    for name, tensor in tensors.items():
        saved_name, _shape = names.parts_of(named_tensors[name])[0]
        by_saved_name[saved_name] = tensor
    # The saved names lack the adapter's own name, so those of two adapters collide.
    if len(by_saved_name) < len(tensors):
        raise ExportRefusedError(
            what="it has several adapters, and a folder holds only one",
            fix="load the checkpoint with a Reader, and call the model's `save_pretrained`",
        )
    return by_saved_name


@dataclass(frozen=True)
class PretrainedNames:
    """How `save_pretrained` would write a model's tensors."""

    names: EngineNames = field(default_factory=EngineNames)
    tied: Mapping[str, str] = field(default_factory=dict)
    """The weights that it leaves out, each with the weight that it is tied to."""


def check_names(
    tensors: Mapping[str, Piece], config: bytes, python: str | os.PathLike[str] | None, *, trusted: bool
) -> PretrainedNames:
    """Refuse unless transformers finds all of the model's weights among these tensors. Return how it would
    save them.

    transformers makes up the weights that it does not find, and only warns. It is asked in another process,
    which builds the model on the meta device.

    :param python: a Python that has transformers. The default is this Python, if this has transformers.
    :param trusted: the config was saved with these tensors. That suffices if transformers can't be asked.
    """
    answer = _ask_transformers(tensors, config, python)
    missing = answer.get("missing")
    if missing:
        raise ExportRefusedError(
            what=f"transformers would fill {len(missing)} of the model's tensors with random numbers",
            fix="name the model's key with --prefix, and its config with --files. If the model is meant to "
            "lack these tensors, add --no-check",
            evidence=[
                f"it looks for {missing[:3]!a}",
                f"the folder would have {list(tensors)[:3]!a}",
            ],
        )

    has_answered = "missing" in answer
    needs_answer = bool(python) or not trusted
    if needs_answer and not has_answered:
        raise ExportRefusedError(
            what=f"nothing shows that its tensors have the names that {MODEL_CONFIG} calls for. transformers "
            "fills the tensors that it does not find with random numbers",
            fix="name a Python that has transformers and accelerate with --python. Or add --no-check, and "
            "look at `missing_keys` of `from_pretrained(..., output_loading_info=True)` yourself",
            evidence=[f"transformers could not be asked: {answer['error'][:300]!a}"],
        )
    if not has_answered:
        _log.warning(
            "warning: transformers could not be asked (%a), so the tensors keep their names from the "
            "training, which only its version of transformers may read. Name its Python with --python.",
            answer["error"][:300],
        )
        return PretrainedNames()

    if answer["unconverted"]:
        _log.warning(
            "warning: %d tensors, such as %a, may not be as save_pretrained writes them. For another "
            "program than this transformers, load the export and call save_pretrained.",
            len(answer["unconverted"]),
            answer["unconverted"][0][:200],
        )
    parts = {
        (name, tuple(shape)): [(part, tuple(sizes)) for part, sizes in rows]
        for (name, shape), rows in answer["parts"]
    }
    return PretrainedNames(EngineNames(parts), answer["tied"])


def _ask_transformers(
    tensors: Mapping[str, Piece], config: bytes, python: str | os.PathLike[str] | None
) -> dict[str, Any]:
    """Run `saved_names.py` and return its answer, or `{"error": reason}` if it gives none."""
    if python is None:
        has_transformers = "transformers" in sys.modules or find_spec("transformers") is not None
        if not has_transformers:
            return {"error": "this Python does not have it"}
    question = {
        "config": config.decode(errors="replace"),
        "tensors": [[name, tensor.dtype, tensor.shape] for name, tensor in tensors.items()],
    }
    python_flags = ["-I"] if sys.flags.isolated and python is None else []
    try:
        process = subprocess.run(
            [python or sys.executable, *python_flags, Path(__file__).with_name("saved_names.py")],
            input=json.dumps(question).encode(),
            # Kernels from the hub are downloaded code, and refuse the meta device.
            env=os.environ | {"HF_HUB_OFFLINE": "1", "USE_HUB_KERNELS": "NO"},
            capture_output=True,
            timeout=_CHECK_SECONDS,
            check=False,
        )
        if process.returncode:
            lines = process.stderr.decode(errors="replace").strip().splitlines()
            return {"error": lines[-1] if lines else f"status {process.returncode}"}
        answer = parse_object(process.stdout)
        return answer | {"missing": checked(answer.get("missing"), list[Any], "the field `missing`")}
    except (OSError, ValueError, subprocess.TimeoutExpired) as error:
        return {"error": str(error)}
