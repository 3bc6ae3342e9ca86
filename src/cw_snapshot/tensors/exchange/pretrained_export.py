"""Chooses the tensors, names and files of an export for `from_pretrained`, which `exporting.py` writes.

A *state* is a checkpoint's content as tagged JSON (`nesting.py`), with a `Piece` for each tensor.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from cw_snapshot.tensors.engine_names import (
    ADAPTER_CONFIG,
    MODEL_CONFIG,
    adapter_names,
    unmerged_adapter_name,
)
from cw_snapshot.tensors.exchange.errors import ExportRefusedError, ImportDamagedError, ImportRefusedError
from cw_snapshot.tensors.exchange.inputs import InputFolder
from cw_snapshot.tensors.exchange.nesting import KeyPath, dotted, fields_of, rebuilt, tag_of
from cw_snapshot.tensors.exchange.pretrained import FILES, MAX_JSON, MODEL_KEY, small_file_names
from cw_snapshot.tensors.folder import is_small_file
from cw_snapshot.tensors.host_memory import require_memory
from cw_snapshot.tensors.layout import DTYPES, Piece, unwrapped_names

_TOKENIZER_PREFIX = "tokenizer_files."
_PEFT_NAME = re.compile(r"base_model\.|prompt_embeddings$")
_UNSAVED_PEFT_NAME = re.compile(r"\.(modules_to_save|original_module|lora_magnitude_vector\.[^.]+)\.")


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
        files = {name: folder.file(name) for name in small_file_names(folder) if (path / name).is_file()}
        nbytes = sum(file.size for file in files.values())
        if nbytes > MAX_JSON:
            raise ExportRefusedError(
                what=f"the files of {path} beside weights have more than {MAX_JSON >> 20} MiB",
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


def as_loaded(
    tensors: Mapping[str, Piece], files: Mapping[str, bytes]
) -> tuple[dict[str, Piece], dict[str, bytes]]:
    """Return the tensors by the names that their loader reads, and the files with only that loader's config.

    :raises ExportRefusedError: the config is missing, or the names fit neither a model nor an adapter.
    """
    is_peft_adapter = ADAPTER_CONFIG in files and all(_PEFT_NAME.match(name) for name in tensors)
    files = dict(files)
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
    return (_by_saved_adapter_name(tensors) if is_peft_adapter else dict(tensors)), files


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
