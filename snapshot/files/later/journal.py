"""The files that record the moves of checkpoints: NAME.pending until the restored job runs, then NAME.json.

The job's user can write them, so they are read and obeyed only with that user's rights.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from typing import Annotated, Literal, TypedDict

from cw_snapshot._system.json_types import checked

PENDING = ".pending"
FINAL = ".json"
_MOST_RECORDS = 10_000
_RECORD_BYTES = 64 << 10
_Path = Annotated[str, lambda path: b"\0" not in os.fsencode(path)]


class MoveRecord(TypedDict):
    """A checkpoint, made at the time `created`, goes from the path `origin` to the path `aside` at the time
    `moved`. Times are in seconds since 1970.
    """

    origin: _Path
    aside: _Path
    inode: int
    created: float | int
    moved: float | int
    version: Literal[1]


def write_record(journal_fd: int, name: str, record: MoveRecord) -> None:
    """Add a record to a journal, durably."""
    fd = os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=journal_fd)
    with os.fdopen(fd, "wb") as file:
        file.write(json.dumps(record).encode())
        file.flush()
        os.fsync(fd)
    os.fsync(journal_fd)


def read_records(journal_fd: int) -> Iterator[tuple[MoveRecord, str]]:
    """Yield each record of a journal, with its file name."""
    with os.scandir(journal_fd) as entries:
        names = [entry.name for entry in islice(entries, _MOST_RECORDS)]
    for name in names:
        if name.endswith((PENDING, FINAL)):
            # An incomplete record can be skipped: a move begins only once its record is durable.
            with suppress(OSError, ValueError, RecursionError):
                yield _read_record(journal_fd, name), name


def _read_record(journal_fd: int, name: str) -> MoveRecord:
    fd = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=journal_fd)
    try:
        # Another user's record must not make this user move anything.
        if os.fstat(fd).st_uid != os.geteuid():
            raise PermissionError(name)
        return checked(json.loads(os.read(fd, _RECORD_BYTES)), MoveRecord)
    finally:
        os.close(fd)
