"""Decides about the read-only files ("inputs") that a job has deleted since the snapshot, with their folders.

A missing folder normally refuses a restore, since it suggests a volume that is not mounted. But a job may
delete a folder itself, such as an old checkpoint. So the take stores such inputs, and lists the folders that
a restore may recreate for them (:mod:`..take.own_inputs`).
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import PurePosixPath
from typing import TYPE_CHECKING

from cw_snapshot.snapshot.files.restore.rules import FileAction, FileDecision
from cw_snapshot.snapshot.files.take import own_inputs
from cw_snapshot.snapshot.files.take.required_paths import RequiredPath
from cw_snapshot.snapshot.kernel.access.roots import Root
from cw_snapshot.snapshot.kernel.access.trusted_paths import lstat_path

if TYPE_CHECKING:
    from cw_snapshot.snapshot.tree_metadata import TreeMetadata

_GONE = "it is gone"


def _is_missing(path: str | PurePosixPath, root: Root) -> bool:
    try:
        lstat_path(str(path), root)
    except OSError as error:
        return isinstance(error, FileNotFoundError)
    return False


def with_input_folders(
    decisions: Sequence[FileDecision], metadata: TreeMetadata, root: Root
) -> tuple[list[FileDecision], list[RequiredPath]]:
    """Turn the refusal of a stored input whose folder has gone with it into a decision to recreate it.

    :return: all decisions, and the folders to recreate first.
    """
    places = map(RequiredPath.from_json, metadata.get(own_inputs.FOLDERS_KEY, ()))
    recorded_folders = {place.path: place for place in places}
    amended = []
    to_recreate = dict[str, RequiredPath]()
    for decision in decisions:
        record = decision.record
        is_stored_input = record.carried and not record.writable
        if decision.act is FileAction.REFUSE and is_stored_input:
            missing_folders = [
                str(folder) for folder in PurePosixPath(record.path).parents if _is_missing(folder, root)
            ]
            if missing_folders and all(path in recorded_folders for path in missing_folders):
                to_recreate |= {path: recorded_folders[path] for path in missing_folders}
                amended.append(FileDecision(record, FileAction.CREATE, f"{_GONE}, with its folder"))
                continue
        amended.append(decision)
    return amended, list(to_recreate.values())
