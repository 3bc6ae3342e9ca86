"""The Hugging Face Trainer's `checkpoint-N` folders, and which entries they stand for.

The repository alone says which checkpoints exist: a node may have lost its output_dir, or have an old one.

A folder of ours gets a *note* (cw-snapshot.txt) as soon as it is made. Then the Trainer, its subclasses and
callbacks add their files. It gets a *pointer* (cw-snapshot.json) to its entry once that entry is durable.
A folder without the note is a *stock* checkpoint, which the Trainer has saved by itself. It is never changed.
"""

from __future__ import annotations

import os
import re
import secrets
import shutil
from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path, PurePosixPath

from cw_snapshot.errors import UsageError
from cw_snapshot.storage.catalog.bad_marks import bad_snapshots
from cw_snapshot.storage.format.commit import Commit, SnapshotRef
from cw_snapshot.tensors.series import Series
from cw_snapshot.torch._adapters import decode_pointer, encode_pointer

STATE_FILE = "trainer_state.json"
_NOTE = "cw-snapshot.txt"
_NOTE_TEXT = (
    "This checkpoint's tensors are in a cw-snapshot repository. cw-snapshot.json names them once they are\n"
    "durable. `cw-snapshot checkpoint export` writes a folder for from_pretrained.\n"
)
_POINTER = "cw-snapshot.json"
_POINTER_SCHEMA = "cw-snapshot/transformers/1"
_LABEL = re.compile(r"checkpoint-([0-9]+)")
_MOST_FILE_BYTES = 16 << 20
"""For the files of subclasses. They are stored in a manifest, which each rank of a load reads."""
_NOT_STORED = (_NOTE, _POINTER, "checkpoint-is-incomplete.txt")
"""The last is the Trainer's mark during a save on SIGTERM."""

FileStamp = tuple[int, int]
"""A file's size, and the nanosecond of its last change."""


def step_of(label: str) -> int | None:
    match = _LABEL.fullmatch(label)
    return int(match[1]) if match else None


def is_stock(folder: Path) -> bool:
    """Return whether the Trainer has saved this checkpoint by itself."""
    # In this order, since another rank may be removing a folder of ours.
    return not (folder / _NOTE).exists() and (folder / STATE_FILE).is_file()


def is_ours(folder: Path) -> bool:
    return (folder / _NOTE).exists()


def newest_stock(output_dir: Path) -> Path | None:
    folders_by_step = {
        step_of(folder.name): folder for folder in output_dir.glob("checkpoint-*") if is_stock(folder)
    }
    newest = max((step for step in folders_by_step if step is not None), default=None)
    return None if newest is None else folders_by_step[newest]


def create(folder: Path) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    (folder / _NOTE).write_text(_NOTE_TEXT)


def in_the_way(folder: Path) -> UsageError:
    return UsageError(what=f"{folder} was saved without a repository, and is in the way: move it.")


def remove(folder: Path) -> None:
    """Remove a folder of ours, or what an interrupted save has left. Several ranks may do so at once."""
    if is_stock(folder):
        raise in_the_way(folder)
    # First, since the folder would pass for the Trainer's own if it had this file and no note.
    (folder / STATE_FILE).unlink(missing_ok=True)
    shutil.rmtree(folder, ignore_errors=True)


def clear(folder: Path, names: Collection[str]) -> None:
    """Remove these files, and what makes the folder stand for an earlier save."""
    if is_stock(folder):
        raise in_the_way(folder)
    for name in (_POINTER, STATE_FILE, *names):
        (folder / name).unlink(missing_ok=True)


def remove_all_but(output_dir: Path, labels: Collection[str | None]) -> None:
    for folder in output_dir.glob("checkpoint-*"):
        if step_of(folder.name) is None or folder.name in labels:
            continue
        if is_ours(folder):
            remove(folder)


def remove_interrupted(output_dir: Path, step: int) -> None:
    """Remove what saves after `step` have left. A callback may take the last folder for the resumed one."""
    for folder in output_dir.glob("checkpoint-*"):
        is_later = (step_of(folder.name) or 0) > step
        if not is_later or not is_ours(folder):
            continue
        if not (folder / _POINTER).exists():  # the save was not seen to become durable
            remove(folder)


def write_pointer(folder: Path, ref: SnapshotRef) -> None:
    temporary = folder / f".{_POINTER}.{secrets.token_hex(4)}"
    with suppress(FileNotFoundError):  # somebody has removed the folder; the entry counts
        temporary.write_bytes(encode_pointer(_POINTER_SCHEMA, ref))
        temporary.replace(folder / _POINTER)


def read_pointer(folder: Path) -> SnapshotRef | None:
    try:
        return decode_pointer((folder / _POINTER).read_bytes())
    except (FileNotFoundError, NotADirectoryError):
        return None
    except (ValueError, LookupError, TypeError) as error:
        raise UsageError(
            what=f"{folder / _POINTER} is damaged. Resume from an id that `cw-snapshot list` shows."
        ) from error


def changed_files(folder: Path, since: Mapping[str, FileStamp]) -> dict[str, FileStamp]:
    """Return the stamps of the files of subclasses and callbacks, by their paths in the folder.

    :param since: earlier stamps. Files that have not changed since are left out.
    """
    files = {}
    for path in sorted(Path(parent, name) for parent, _, names in os.walk(folder) for name in names):
        name = path.relative_to(folder).as_posix()
        with suppress(FileNotFoundError):  # a temporary file
            status = path.stat()
            if path.is_file() and name not in (STATE_FILE, *_NOT_STORED):
                files[name] = (status.st_size, status.st_mtime_ns)
    return {name: stamp for name, stamp in files.items() if since.get(name) != stamp}


def read_files(folder: Path, names: Collection[str], *, with_state: bool) -> tuple[tuple[str, bytes], ...]:
    """Return the files that the Trainer and its subclasses have written, by their paths in the folder."""
    paths = {name: folder / name for name in names}
    if sum(path.stat().st_size for path in paths.values()) > _MOST_FILE_BYTES:
        raise UsageError(
            what=f"The Trainer's subclass has written more than {_MOST_FILE_BYTES >> 20} MiB into {folder}: "
            f"{', '.join(list(paths)[:5])}. Only smaller files are stored with a checkpoint. Keep large "
            "tensors in the model's or the optimizer's state_dict."
        )
    if with_state:
        paths[STATE_FILE] = folder / STATE_FILE
    return tuple((name, path.read_bytes()) for name, path in paths.items())


def place_for(folder: Path, name: str) -> Path:
    """Return the path for a stored file, and make its parents."""
    if name.startswith("/") or ".." in PurePosixPath(name).parts:
        raise UsageError(what=f"The checkpoint names a file outside its folder: {name[:200]!r}.")
    (folder / name).parent.mkdir(parents=True, exist_ok=True)
    return folder / name


def write_files(folder: Path, files: Mapping[str, bytes | memoryview]) -> None:
    for name, data in files.items():
        path = place_for(folder, name)
        # A file that exists must be whole, whoever is killed or writes it too.
        temporary = path.with_name(f".cw-snapshot.{secrets.token_hex(4)}")
        temporary.write_bytes(data)
        temporary.replace(path)


class CheckpointRotation:
    """`save_total_limit` for a series. Only durable entries count, and none that is marked as bad."""

    def __init__(self, series: Series) -> None:
        self._series = series
        self._labels: dict[str, str] = {}
        """By id, so that each commit is read once."""

    def entries(self) -> dict[str, str]:
        """Return the label of each of the Trainer's entries by id, oldest first."""
        series = self._series
        ids = series.ids()
        for entry in series.newest_first([id_ for id_ in ids if id_ not in self._labels]):
            if isinstance(entry, Commit):
                self._labels[entry.snapshot] = str(entry.summary.get("label"))
        bad_ids = {ref.snapshot for ref in bad_snapshots(series.repository, series.name)}
        labels = {id_: self._labels.get(id_, "") for id_ in ids if id_ not in bad_ids}
        return {id_: label for id_, label in labels.items() if step_of(label) is not None}


def kept(entries: Mapping[str, str], limit: int | None, best: str | None) -> dict[str, str]:
    """Return the ids to keep by label. The newest and the best always stay, as with the Trainer's folders.

    A later save under a label replaces the earlier one.
    """
    newest_first: dict[str, str] = {}
    for id_, label in reversed(list(entries.items())):
        newest_first.setdefault(label, id_)
    if not limit or limit < 0:
        return newest_first
    protected = [label for index, label in enumerate(newest_first) if index == 0 or label == best]
    others = [label for label in newest_first if label not in protected]
    room = max(limit - len(protected), 0)
    return {label: newest_first[label] for label in protected + others[:room]}
