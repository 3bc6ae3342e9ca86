"""Decides about the files that a job has made itself and may have deleted since the snapshot: its closed
temporary files, and its inputs with their folders. Nothing is changed.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import PurePosixPath
from typing import Any

from cw_snapshot.snapshot.files.records import FileRecord, is_volatile
from cw_snapshot.snapshot.files.restore.rules import FileAction, FileDecision
from cw_snapshot.snapshot.files.take import closed_files, own_inputs
from cw_snapshot.snapshot.files.take.required_paths import RequiredPath
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.kernel.access.roots import Root
from cw_snapshot.snapshot.kernel.access.trusted_paths import lstat_path

_GONE = "it is gone"


def _is_missing(path: str | PurePosixPath, root: Root) -> bool:
    try:
        lstat_path(str(path), root)
    except OSError as error:
        return isinstance(error, FileNotFoundError)
    return False


def closed(metadata: Mapping[str, Any], root: Root) -> list[FileDecision]:
    """Return a decision for each missing closed file. One that exists stays, like any closed file.

    A missing folder is not made up: the snapshot does not know who may enter it.
    """
    records = map(FileRecord.from_json, metadata.get(closed_files.KEY, ()))
    missing = (one for one in records if is_volatile(one.path) and _is_missing(one.path, root))
    return [
        FileDecision(record, FileAction.REFUSE, "the file's folder does not exist")
        if _is_missing(PurePosixPath(record.path).parent, root)
        else FileDecision(record, FileAction.CREATE, _GONE)
        for record in missing
    ]


def left_out(decision: FileDecision) -> Finding:
    """Return the warning about a closed file that can't be recreated. That is no refusal, since the job may
    never open the file again.
    """
    what = "a temporary file that the job had closed can't be recreated"
    evidence = f"{decision.record.path}: {decision.why.partition(';')[0]}"
    return Finding(
        "volatile-files",
        Severity.WARNING,
        what,
        evidence,
        "create the file's folder, and let the job's user write to it",
    )


def with_input_folders(
    decisions: Sequence[FileDecision], metadata: Mapping[str, Any], root: Root
) -> tuple[list[FileDecision], list[RequiredPath]]:
    """Turn the refusal of a stored input whose folder has gone with it into a decision to recreate it.

    :return: all decisions, and the folders to recreate first.
    """
    places = map(RequiredPath.from_json, metadata.get(own_inputs.FOLDERS_KEY, ()))
    removable = {place.path: place for place in places}
    amended, needed = [], dict[str, RequiredPath]()
    for decision in decisions:
        record = decision.record
        if decision.act is FileAction.REFUSE and record.carried and not record.writable:
            gone = [str(one) for one in PurePosixPath(record.path).parents if _is_missing(one, root)]
            if gone and removable.keys() >= set(gone):
                needed |= {path: removable[path] for path in gone}
                amended.append(FileDecision(record, FileAction.CREATE, f"{_GONE}, with its folder"))
                continue
        amended.append(decision)
    return amended, list(needed.values())
