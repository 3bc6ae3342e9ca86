"""Making a checkpoint of a DCP folder, a `torch.save` file, or a folder that `from_pretrained` reads.

`_read` parses the source into *entries*: tensors and other values by their dotted names, with an *outline*
that keeps the nesting (`flattening.py`). A tensor is a `FileTensor`, whose bytes are read only when they are
stored. Any other value is tagged JSON, such as `{"dict": [[key, value]]}`, and goes into the manifest.

The readers append each entry that they can't convert to the list `left_out`.
"""

from __future__ import annotations

import base64
import json
import os
import threading
from collections.abc import Callable
from dataclasses import dataclass, replace
from itertools import accumulate
from pathlib import Path
from typing import Any

from cw_snapshot.errors import UsageError
from cw_snapshot.storage.catalog.kinds import EntryKind
from cw_snapshot.storage.format.commit import is_snapshot_id
from cw_snapshot.storage.format.manifest import MAX_HEADER_SIZE
from cw_snapshot.tensors.exchange import pretrained
from cw_snapshot.tensors.exchange.dcp_folder import METADATA, read_dcp_folder
from cw_snapshot.tensors.exchange.errors import ImportRefusedError, NotConvertibleError, refuse_unsupported
from cw_snapshot.tensors.exchange.flattening import flattened
from cw_snapshot.tensors.exchange.inputs import FileTensor, InputFile, InputFolder
from cw_snapshot.tensors.exchange.nesting import (
    MODULE_STATE,
    FlatState,
    UnsupportedObject,
    converted,
    described,
    is_taken_apart,
    leaves,
    tag_of,
)
from cw_snapshot.tensors.exchange.torch_file import is_torch_file, read_torch_file
from cw_snapshot.tensors.layout import ByteArray
from cw_snapshot.tensors.series import LATEST, RepositoryLike, Series
from cw_snapshot.tensors.streams import CheckpointValues

MAX_INLINE = 32 << 20
"""The most bytes of tensors within values that DCP keeps whole, such as a Namespace."""
_GROWTH = 64
_ALLOWANCE = 256 << 20
"""Tensors may share and repeat bytes. Their total may be `_GROWTH` times the files' bytes, plus this."""
_PIECE_ROW = 100
"""About the bytes that a manifest needs for a tensor, beside its name."""
_VALUE = "value"
"""The entry that holds a saved object that is no mapping."""
_FilePath = str | os.PathLike[str]


@dataclass(frozen=True)
class ImportedCheckpoint:
    """What `import_checkpoint` has stored."""

    id: str
    label: str
    form: str
    """One of `exporting.FORMS`."""
    tensors: int
    tensor_bytes: int
    left_out: tuple[str, ...]
    """The entries that `skip_unsupported` has left out, each as "name: reason"."""
    unread: tuple[str, ...]
    """What else the folder has, such as the Trainer's optimizer.pt."""


@dataclass(frozen=True)
class _SourceState:
    """The state that was read from the imported file or folder."""

    form: str
    flat: FlatState
    file_bytes: int
    unread: tuple[str, ...] = ()


def import_checkpoint(
    repository: RepositoryLike,
    name: str,
    path: _FilePath,
    *,
    label: str | None = None,
    skip_unsupported: bool = False,
    follow_links: bool = False,
    key_file: _FilePath | None = None,
    passphrase: str | None = None,
    progress: Callable[[int, int], None] | None = None,
) -> ImportedCheckpoint:
    """Store the file or folder at `path` as the newest checkpoint of `name`. No code of its author is run.

    The tensors of a folder for `from_pretrained`, or of a safetensors file, get the key `model`.

    :param label: the default is the last part of `path`.
    :param skip_unsupported: leave out the entries of unknown classes, instead of refusing.
    :param follow_links: follow symbolic links that lead out of the folder.
    :param progress: is called with the bytes of tensors that were read, and the bytes of all.
    """
    source = Path(path).expanduser().absolute()
    label = source.name if label is None else str(label)
    if label in ("", LATEST) or is_snapshot_id(label):
        raise UsageError(what=f"no load could ask for the label {label!r}: give another with --label")
    series = Series(repository, name, EntryKind.CHECKPOINT, key_file=key_file, passphrase=passphrase)
    series.previous()  # a name that holds something else is refused before the files are read
    left_out: list[str] = []
    try:
        source_state = _read(source, follow_links, left_out)
        # Skipping must leave something to import.
        may_skip = skip_unsupported and bool(source_state.flat.entries)
        if not may_skip:
            refuse_unsupported(left_out, "imported")

        tensors = {
            name: entry for name, entry in source_state.flat.entries.items() if isinstance(entry, FileTensor)
        }
        total_bytes = sum(map(len, tensors.values()))
        values = _manifest_values(source_state, total_bytes)
        tally = _Tally(total_bytes, progress)
        pieces = {
            replace(tensor.whole, name=name): _CountedTensor(tensor, tally)
            for name, tensor in tensors.items()
        }
        stored_rank = series.write(0, pieces, values)
    except NotConvertibleError as refusal:
        raise ImportRefusedError(
            path=source,
            what=str(refusal),
            fix="if you trust its author, load it with torch, and save a dict of plain tensors and values",
        ) from None
    except OSError as error:
        raise ImportRefusedError(
            path=source,
            what=f"{error.filename or source}: {error.strerror or error}",
            fix="check the path and its permissions",
        ) from error
    commit = series.commit([stored_rank], label)
    return ImportedCheckpoint(
        id=commit.snapshot,
        label=label,
        form=source_state.form,
        tensors=len(tensors),
        tensor_bytes=total_bytes,
        left_out=tuple(left_out),
        unread=source_state.unread,
    )


def _read(source: Path, follow_links: bool, left_out: list[str]) -> _SourceState:
    if source.is_dir():
        return _read_folder(source, follow_links, left_out)
    return _read_file(source, left_out)


def _read_file(source: Path, left_out: list[str]) -> _SourceState:
    file = InputFile(source)
    file.refuse_lfs_pointer()
    if is_torch_file(file.whole):
        return _SourceState("torch", _flatten_supported(read_torch_file(file.whole), left_out), file.size)
    if not pretrained.is_safetensors(file):
        raise _unknown_form(source, "neither `torch.save` nor safetensors has written it")
    model = pretrained.read_safetensors(file)
    pretrained.refuse_empty(model, source)
    state = {"dict": [[pretrained.MODEL_KEY, model]]}
    return _SourceState("pretrained", _flatten_supported(state, left_out), file.size)


def _read_folder(source: Path, follow_links: bool, left_out: list[str]) -> _SourceState:
    folder = InputFolder(source, follow_links=follow_links)
    weights = pretrained.weights_file(folder)
    if METADATA in folder.names:
        form = "dcp"
        flat = read_dcp_folder(folder, left_out)
        for name, value in list(flat.entries.items()):
            try:
                _require_supported(value)
            except NotConvertibleError as refusal:
                left_out.append(described(name, refusal))
                del flat.entries[name]
    elif weights:
        form = "pretrained"
        state = pretrained.read_pretrained(folder, weights)
        flat = _flatten_supported(state, left_out)
        # An export trusts a stored config to fit the tensors. So drop the config if tensors are missing.
        if left_out:
            model_pair, _files_pair = state["dict"]
            flat = _flatten_supported({"dict": [model_pair]}, left_out=[])
            left_out.append(described(pretrained.FILES, "the config of a model that is not whole"))
    elif any(name.endswith(".distcp") for name in folder.names):
        raise _unknown_form(source, f"it has no {METADATA}, which DCP writes last and `cp *` leaves out")
    else:
        raise _unknown_form(source, f"it has no {METADATA}, and no weights that `from_pretrained` would read")
    unread = tuple(name for name in folder.names if name not in folder.opened and not name.startswith("."))
    return _SourceState(form, flat, sum(file.size for file in folder.opened.values()), unread)


def _unknown_form(source: Path, what: str) -> ImportRefusedError:
    fix = "give a whole DCP folder, a file of `torch.save`, or a folder of `save_pretrained`"
    return ImportRefusedError(path=source, what=what, fix=fix)


def _require_supported(value: Any) -> Any:
    for leaf in leaves(value):
        if isinstance(leaf, UnsupportedObject):
            raise NotConvertibleError(leaf.what)
    return value


def _flatten_supported(state: Any, left_out: list[str]) -> FlatState:
    """Return the state as flat entries. Unsupported entries are dropped, and noted in `left_out`."""
    if isinstance(state, UnsupportedObject):
        raise NotConvertibleError(f"reading it would run {state.what}")
    if is_taken_apart(state):
        flat = flattened(converted(state, _require_supported, left_out))
    else:
        # Entries need names, so wrap the state in a mapping. The outline is unwrapped again, for exports.
        flat = flattened(converted({"dict": [[_VALUE, state]]}, _require_supported, left_out))
        flat.outline = dict(flat.outline["dict"])[_VALUE] if flat.entries else None

    # The modules' versions (`_metadata`) belong to no entry, so they can't be left out.
    tagged_entries = [entry for entry in flat.entries.values() if type(entry) is dict]
    for leaf in leaves([flat.outline, *tagged_entries]):
        if isinstance(leaf, UnsupportedObject):
            raise NotConvertibleError(f"reading it would run {leaf.what}")
    return flat


def _manifest_values(source_state: _SourceState, tensor_bytes: int) -> CheckpointValues:
    """Return the manifest's `values`. Refuse a state that is empty, expands too much, or fits no manifest."""
    flat = source_state.flat
    if not flat.entries:
        raise NotConvertibleError("it holds no tensor and no value")
    if tensor_bytes > _GROWTH * source_state.file_bytes + _ALLOWANCE:
        raise NotConvertibleError(
            f"its {source_state.file_bytes} bytes expand to {tensor_bytes} bytes of tensors"
        )
    objects = {name: entry for name, entry in flat.entries.items() if not isinstance(entry, FileTensor)}
    inline_bytes = sum(len(leaf) for leaf in leaves([objects, flat.outline]) if isinstance(leaf, FileTensor))
    if inline_bytes > MAX_INLINE:
        raise NotConvertibleError(
            f"it has more than {MAX_INLINE >> 20} MiB of tensors outside dicts and lists"
        )

    values: CheckpointValues = {
        "objects": {name: _inline(entry, keep_versions=False) for name, entry in objects.items()},
        "paths": {name: list(flat.paths.get(name, (name,))) for name in flat.entries},
    }
    if flat.outline is not None:
        values["outline"] = _inline(flat.outline, keep_versions=True)

    # The JSON is measured as it is encoded, so that an oversized text is never built.
    room = MAX_HEADER_SIZE - sum(len(name) + _PIECE_ROW for name in flat.entries)
    sizes = accumulate(map(len, json.JSONEncoder(separators=(",", ":")).iterencode(values)))
    if any(size > room for size in sizes):
        raise NotConvertibleError(
            f"its names and its values beside tensors exceed {MAX_HEADER_SIZE >> 20} MiB"
        )
    return values


def _inline(value: Any, *, keep_versions: bool) -> Any:
    """Return plain JSON, in which each tensor has its bytes.

    :param keep_versions: keep the `_metadata` of modules' states. A Reader can't decode that form.
    """
    if isinstance(value, FileTensor):
        text = base64.b64encode(value[:].data).decode()
        return {"torch.Tensor": [value.whole.dtype, list(value.whole.shape), text]}
    if type(value) is list:
        return [_inline(member, keep_versions=keep_versions) for member in value]
    tag = tag_of(value)
    if tag is None:
        return value
    if tag == MODULE_STATE and not keep_versions:
        pairs, _versions = value[tag]
        return {"OrderedDict": _inline(pairs, keep_versions=False)}
    return {tag: _inline(value[tag], keep_versions=keep_versions)}


class _Tally:
    """Adds up what the writer's threads have read."""

    def __init__(self, total: int, progress: Callable[[int, int], None] | None) -> None:
        self._total = total
        self._progress = progress
        self._done = 0
        self._lock = threading.Lock()

    def add(self, nbytes: int) -> None:
        with self._lock:
            self._done = min(self._done + nbytes, self._total)
            if self._progress:
                self._progress(self._done, self._total)


@dataclass(frozen=True)
class _CountedTensor:
    """A tensor whose reads are added to a tally, for the progress report."""

    tensor: FileTensor
    tally: _Tally

    def __len__(self) -> int:
        return len(self.tensor)

    def __getitem__(self, byte_range: slice) -> ByteArray:
        data = self.tensor[byte_range]
        self.tally.add(len(data))
        return data
