"""Chooses the small read-only files, such as a launch script, of which a restored job may get a copy. No I/O.

When an editor or git replaces a file, a running job keeps reading the old one through its descriptor. A
private copy gives a restored job the same. A copy is wrong for a file through which another process sends
data to the job.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Final

from cw_snapshot.snapshot.files import databases
from cw_snapshot.snapshot.files.libraries.selection import is_driver, is_system
from cw_snapshot.snapshot.files.records import OLD_COPY, FileRecord, primary_records
from cw_snapshot.snapshot.files.restore.rules import CurrentFile
from cw_snapshot.snapshot.files.take import copy_selection

KEY: Final = "input_copies"
"""The key in a tree's metadata that maps the path of each such file to the name of its stream."""
TOTAL_BYTES = 16 << 20
MOST_FILES = 128
_SCRIPTS = (".sh", ".bash", ".sbatch", ".slurm", "/slurm_script")


def is_script(record: FileRecord) -> bool:
    return bool(record.mode & 0o111) or record.path.endswith(_SCRIPTS)


def is_small_input(record: FileRecord) -> bool:
    if record.writable:
        return False
    is_binary = record.build_id or record.is_own_binary or is_driver(record.path)
    return not is_binary and 0 < record.size <= copy_selection.SMALL_BYTES


def choose(
    records: Sequence[FileRecord], mapped: Collection[str], locked: Collection[str], began: float
) -> list[FileRecord]:
    """Choose the files to store. Copies from an earlier restore come first, since no other node has them.

    :param mapped, locked: the paths that the job has mapped, and locked.
    :param began: when the job started, in seconds since 1970.
    """
    paths = {record.path for record in records}

    def may_be_private(record: FileRecord) -> bool:
        path = record.path
        if OLD_COPY.fullmatch(path):
            return True
        # A lock on a copy would keep nobody out, and a database's files are valid only together.
        if path in locked:
            return False
        if databases.has_companion(path, paths, locked) or databases.has_database_name(path, paths, locked):
            return False
        if path not in mapped:
            return True
        # The system's mapped files are copied as libraries. A mapped file that changes may be shared memory.
        is_live = record.volatile or record.mtime_ns / 1e9 >= began
        return not is_system(path) and not is_live

    inputs = [
        record for record in primary_records(records) if is_small_input(record) and may_be_private(record)
    ]
    inputs.sort(key=lambda record: (not OLD_COPY.fullmatch(record.path), not is_script(record), record.size))
    return copy_selection.within_budget(inputs[:MOST_FILES], TOTAL_BYTES)


def copy_will_do(record: FileRecord, now: CurrentFile, began: float) -> bool:
    """Return whether the job may go on with its copy of a file that has changed or is missing."""
    if now.obstacle or now.other_kind:
        return False
    if is_script(record):  # Slurm removes a batch script with its folder
        return True
    # The job would soon need the folder's other files.
    if now.folder_gone:
        return False
    # A job that follows a growing file, as `tail -f` does, would never see the new bytes in a copy.
    has_grown = bool(now.same_prefix) and now.size > record.size
    may_follow = record.pos >= record.size or record.mtime_ns / 1e9 >= began
    return not (has_grown and may_follow)
