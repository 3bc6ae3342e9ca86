"""Chooses which writable files a take copies in the pause. No I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

from cw_snapshot.snapshot.files.kinds import FileKind, kind_of
from cw_snapshot.snapshot.files.records import FileRecord, primary_records

SMALL_BYTES = 1 << 20
"""The size up to which a writable file on a disk is copied in the pause, whatever the settings say. Copying
this much takes 0.7 ms.
"""
_SMALL_TOTAL_BYTES = 8 << 20


def within_budget(records: Iterable[FileRecord], budget: int) -> list[FileRecord]:
    """Return those of the job's files whose sizes together fit into `budget` bytes. They are tried in the
    given order, and one that does not fit is skipped.
    """
    chosen = []
    for record in records:
        if record.size <= budget:
            budget -= record.size
            chosen.append(record)
    return chosen


def small_files(records: Iterable[FileRecord], in_memory: Collection[int]) -> list[FileRecord]:
    """Choose the writable files that are always copied: small ones, and those on a tmpfs.

    :param in_memory: device numbers of the job's tmpfs mounts.
    """
    # A record has no inode number if the take could not inspect the file.
    writable = [record for record in primary_records(records) if record.writable and record.ino]
    on_tmpfs = [record for record in writable if record.dev in in_memory]
    on_disk = [record for record in writable if record.dev not in in_memory and record.size <= SMALL_BYTES]
    on_disk.sort(key=lambda record: (record.append, record.size))  # a restore can do without appended files
    return on_tmpfs + within_budget(on_disk, _SMALL_TOTAL_BYTES)


def large_files_to_copy(
    records: Sequence[FileRecord], in_memory: Collection[int], outputs: Collection[str], budget: int
) -> list[FileRecord]:
    """Choose which large writable files on a disk are copied in the pause, within `budget` bytes.

    Files that the job overwrites come first: a file that only grows can be restored by truncating it, but
    these can't. Logs, staged objects and appended files are skipped because a restore needs no copy of them,
    and databases because a copy would not help.

    :param outputs: the paths to which the root process's stdout and stderr go.
    """
    already_copied = {record.path for record in small_files(records, in_memory)}
    paths = {record.path for record in records}
    candidates = []
    for record in primary_records(records):
        may_need_copy = record.writable and record.ino and not record.append
        if not may_need_copy or record.path in already_copied:
            continue
        kind = kind_of(record, paths=paths, outputs=outputs, sqlite=False, locked=())
        if kind not in (FileKind.LOG, FileKind.STAGED_OBJECT, FileKind.DATABASE):
            candidates.append(record)
    candidates.sort(key=lambda record: (not record.in_place, record.size))
    return within_budget(candidates, budget)
