"""Writing a checkpoint as a DCP folder, a `torch.save` file or a folder for `from_pretrained`.

1. `StoredState` reads the checkpoint's manifests. A tensor is then a `Piece`, which describes it without its
   bytes, and any other value is tagged JSON, such as `{"tuple": [1, 2]}`.
2. A `_plan_*` function checks the state, and appends what the form can't hold to `left_out`.
3. The plan's `write` makes the files with a gap for each tensor, which `stored.fill` then fills.
4. `appearing` renames the finished export to its path.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from itertools import accumulate
from pathlib import Path
from typing import Any, BinaryIO

from cw_snapshot.errors import UsageError
from cw_snapshot.storage.catalog.kinds import EntryKind, tensor_summary
from cw_snapshot.tensors.engine_names import ADAPTER_CONFIG, MODEL_CONFIG, is_adapter
from cw_snapshot.tensors.entries import Entry
from cw_snapshot.tensors.errors import TensorsDamagedError
from cw_snapshot.tensors.exchange import name_check, pretrained, pretrained_export
from cw_snapshot.tensors.exchange.archives import FileGap
from cw_snapshot.tensors.exchange.dcp_folder import write_dcp_folder
from cw_snapshot.tensors.exchange.destination import appearing, refuse_existing
from cw_snapshot.tensors.exchange.errors import (
    MALFORMED,
    ExportRefusedError,
    NotConvertibleError,
    refuse_unsupported,
)
from cw_snapshot.tensors.exchange.flattening import nested
from cw_snapshot.tensors.exchange.nesting import converted, described, dotted, fields_of, tag_of
from cw_snapshot.tensors.exchange.stored import RANKS_AT_ONCE, StoredState
from cw_snapshot.tensors.exchange.to_pickle import PickleBuilder
from cw_snapshot.tensors.exchange.torch_file import write_torch_file
from cw_snapshot.tensors.folder import ADAPTER, MODEL
from cw_snapshot.tensors.folder_access import FolderReaders
from cw_snapshot.tensors.layout import Piece
from cw_snapshot.tensors.safetensors_file import SafetensorsLayout
from cw_snapshot.tensors.series import LATEST, RepositoryLike, Series

FORMS = ("dcp", "torch", "pretrained")
_FilePath = str | os.PathLike[str]


@dataclass(frozen=True)
class ExportedCheckpoint:
    """What `export_checkpoint` has written."""

    id: str
    label: str | None
    tensors: int
    tensor_bytes: int
    left_out: tuple[str, ...]
    """The entries that `skip_unsupported` has left out, each as "name: reason"."""
    classes: tuple[str, ...]
    """What loading the export imports beyond the names that `torch.load` allows by default."""


@dataclass(frozen=True)
class _ExportPlan:
    """An export that has passed all checks."""

    tensors: list[Piece]
    write: Callable[[Path], None]
    classes: frozenset[str] = frozenset()


def export_checkpoint(
    repository: RepositoryLike,
    name: str,
    path: _FilePath,
    *,
    to: str,
    checkpoint_id: str | None = None,
    prefix: str | None = None,
    files: _FilePath | None = None,
    check: bool = True,
    python: _FilePath | None = None,
    skip_unsupported: bool = False,
    follow_links: bool = False,
    readers: str | int | None = None,
    key_file: _FilePath | None = None,
    passphrase: str | None = None,
    progress: Callable[[int, int], None] | None = None,
) -> ExportedCheckpoint:
    """Write a checkpoint of `name` to `path`, which must not exist, and appears only when it is whole.

    Call it in one process, after `Writer.wait()` if that process saves.

    :param to: "dcp" for `dcp.load`, "torch" for `torch.load`, or "pretrained" for `from_pretrained`.
    :param checkpoint_id: a label or an id. The default is the latest.
    :param prefix: for "pretrained", the key of the model's state. The default is `model` or `state_dict`, or
        else all tensors.
    :param files: for "pretrained", a folder with the config and the tokenizer. Its files replace those that
        the checkpoint has.
    :param check: for "pretrained", ask transformers for the names that `save_pretrained` writes, and refuse
        if it would not find all of the model's weights.
    :param python: for that check, a Python that has transformers. The default is this Python.
    :param skip_unsupported: leave out the entries that can't be written, instead of refusing.
    :param follow_links: follow symbolic links that lead out of the folder `files`.
    :param readers: a group, or "all", that may read the export. By default only its owner may.
    :param progress: is called with the bytes of tensors that were fetched, and the bytes of all.
    """
    if to not in FORMS:
        raise UsageError(what=f"`to` is {to!r}: give one of {', '.join(FORMS)}")
    if to != "pretrained" and (prefix, files, python, check) != (None, None, None, True):
        raise UsageError(what="--prefix, --files, --python and --no-check are only for --to pretrained")
    if follow_links and files is None:
        raise UsageError(what="--follow-links is for the folder of --files; give that too")

    target = Path(path).expanduser().absolute()
    folder_readers = FolderReaders.named(readers)
    refuse_existing(target)
    series = Series(repository, name, EntryKind.CHECKPOINT, key_file=key_file, passphrase=passphrase)
    commit = series.find(LATEST if checkpoint_id is None else str(checkpoint_id))
    left_out: list[str] = []
    fetched_bytes = 0

    def report_progress(nbytes: int) -> None:
        nonlocal fetched_bytes
        fetched_bytes += nbytes
        if progress:
            progress(min(fetched_bytes, total_bytes), total_bytes)  # the total leaves out a tokenizer

    with series.reading(commit), _translate_os_errors(target):
        user_files = (
            {}
            if files is None
            else pretrained_export.files_in(Path(files).expanduser(), follow_links=follow_links)
        )
        entry = Entry(series.repository, commit, commit.nodes, RANKS_AT_ONCE)
        try:
            stored = StoredState(entry, report_progress)
            if to == "pretrained":
                plan = _plan_pretrained(stored, prefix, user_files, python, check)
            elif to == "dcp":
                plan = _plan_dcp(stored, left_out)
            else:
                plan = _plan_torch(stored, left_out)
        except MALFORMED as error:
            raise TensorsDamagedError(entry=entry.name, what=str(error)[:300]) from error
        if not skip_unsupported:
            refuse_unsupported(left_out, "exported")

        total_bytes = sum(tensor.nbytes for tensor in plan.tensors)
        with appearing(target, total_bytes, folder_readers) as unfinished:
            plan.write(unfinished)
    label = tensor_summary(commit).get("label")
    classes = tuple(sorted(plan.classes))
    return ExportedCheckpoint(
        commit.snapshot, label, len(plan.tensors), total_bytes, tuple(left_out), classes
    )


def _require_picklable(value: Any, classes: set[str]) -> Any:
    """Return the value if it can be pickled, and add the classes that it names."""
    if tag_of(value) == "subclass":
        raise NotConvertibleError(f"a tensor of the class {dotted(value['subclass'][:2])[:200]!a}")
    builder = PickleBuilder()
    builder.value(value)
    classes.update(builder.classes)
    return value


def _plan_torch(stored: StoredState, left_out: list[str]) -> _ExportPlan:
    state = nested(stored.flat)
    builder = PickleBuilder()
    try:
        pickled = builder.document(converted(state, partial(_require_picklable, classes=set()), left_out))
    except NotConvertibleError as refusal:
        raise ExportRefusedError(what=f"it holds {refusal}", fix="export it with --to dcp") from None
    tensors = [storage for storage in builder.storages if isinstance(storage, Piece)]

    def write(path: Path) -> None:
        with _create_private(path) as file:
            gaps = write_torch_file(file, builder, pickled)
        stored.fill(gaps)

    return _ExportPlan(tensors, write, frozenset(builder.classes))


def _plan_dcp(stored: StoredState, left_out: list[str]) -> _ExportPlan:
    classes: set[str] = set()
    entries = stored.flat.entries
    for name, value in list(entries.items()):
        try:
            _require_picklable(value, classes)
        except NotConvertibleError as refusal:
            left_out.append(described(name, refusal))
            del entries[name]

    def write(path: Path) -> None:
        path.mkdir(0o700)
        write_dcp_folder(path, stored, _create_private)

    return _ExportPlan(
        [entry for entry in entries.values() if isinstance(entry, Piece)], write, frozenset(classes)
    )


def _plan_pretrained(
    stored: StoredState,
    prefix: str | None,
    user_files: dict[str, bytes],
    python: _FilePath | None,
    check: bool,
) -> _ExportPlan:
    state = nested(stored.flat)
    checkpoint_files = pretrained_export.stored_files(state)
    model_tensors = pretrained_export.model_tensors(state, prefix)
    tensors, files = pretrained_export.as_loaded(model_tensors, checkpoint_files | user_files)

    # A config is known to fit the tensors if the checkpoint has saved the two together.
    config_name = ADAPTER_CONFIG if is_adapter(files) else MODEL_CONFIG
    key = pretrained.MODEL_KEY
    exports_saved_model = key in fields_of(state) and prefix in (None, key, f"{key}.")
    trusted = exports_saved_model and checkpoint_files.get(config_name) == files[config_name]
    saved_form = name_check.PretrainedNames()
    if check and config_name == MODEL_CONFIG:
        saved_form = name_check.check_names(tensors, files[config_name], python, trusted=trusted)
    elif check and not trusted:
        raise ExportRefusedError(
            what=f"its adapter was not saved with this {config_name}, and peft makes up missing tensors",
            fix="if that is the training's configuration, add --no-check",
        )

    # `save_pretrained` leaves out tied weights.
    for name, original in saved_form.tied.items():
        # A training may have untied them, whatever its config says.
        if {name, original} <= tensors.keys() and stored.are_equal(tensors[name], tensors[original]):
            del tensors[name]

    layout = SafetensorsLayout([replace(tensor, name=name) for name, tensor in tensors.items()])
    header = layout.new_header(saved_form.names)
    ordered = [tensors[tensor.name] for tensor in layout.tensors]
    tokenizer = pretrained_export.tokenizer_files(stored.flat.entries)
    if not tokenizer.keys().isdisjoint(files):
        tokenizer = {}  # the user gives another tokenizer, and the files of the two must not be mixed

    def write(path: Path) -> None:
        path.mkdir(0o700)
        for name, file_bytes in files.items():
            with _create_private(path / name) as file:
                file.write(file_bytes)
        with _create_private(path / (ADAPTER if is_adapter(files) else MODEL)) as file:
            file.write(header)
            file.truncate(len(header) + sum(tensor.nbytes for tensor in ordered))
        starts = accumulate((tensor.nbytes for tensor in ordered), initial=len(header))
        stored.fill(
            [FileGap(tensor, file.name, start) for tensor, start in zip(ordered, starts, strict=False)]
        )
        for name, content in tokenizer.items():
            with _create_private(path / name) as file:
                file.truncate(content.nbytes)
            stored.fill([FileGap(content, file.name, 0)])

    written_tensors = [
        Piece(name, tensor.dtype, shape, (0,) * len(shape), shape)
        for tensor in layout.tensors
        for name, shape in saved_form.names.parts_of(tensor)
    ]
    return _ExportPlan(written_tensors, write)


def _create_private(path: Path) -> BinaryIO:
    return open(path, "xb", opener=partial(os.open, mode=0o600))


@contextmanager
def _translate_os_errors(target: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        # The export is written through a descriptor's path, which would tell the user nothing.
        has_useful_path = error.filename and not str(error.filename).startswith("/proc/self/fd/")
        raise ExportRefusedError(
            what=f"{error.filename if has_useful_path else target}: {error.strerror or error}",
            fix="check the paths, their permissions and the free space",
        ) from error
