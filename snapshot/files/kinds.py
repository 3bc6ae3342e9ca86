"""Classifying the files that a job writes, by name and use. Pure.

The kind decides what a restore may do when the file has changed: a log can continue anywhere, a database
nowhere. A file that is not recognized is plain, and a restore changes it only when asked to.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from enum import Enum, auto
from pathlib import PurePosixPath

from cw_snapshot.snapshot.files.records import FileRecord

SQLITE_MAGIC = b"SQLite format 3\0"
_SQLITE_COMPANIONS = ("-wal", "-shm", "-journal")
_DATABASE = re.compile(
    r"""\.(db|sqlite3?|duckdb|mdb|ibd|wt|wal|aof)$  # also LMDB, InnoDB, WiredTiger, Redis
    | /pg_(wal|xact)/[0-9A-F]+$ | /base/\d+/\d{3,}(_fsm|_vm|\.\d+)?$  # PostgreSQL
    | /MANIFEST-\d+$  # LevelDB, RocksDB""",
    re.VERBOSE,
)
_LEVELDB_LOG = re.compile(r"\d+\.log")
_UNFINISHED = r"\.(tmp|temp|part|partial|incomplete)"
_DRAFT = re.compile(rf"^\.?tmp|{_UNFINISHED}\b|[_-]tmp$", re.IGNORECASE)
_APPENDED_DRAFT = re.compile(rf"{_UNFINISHED}$", re.IGNORECASE)
"""Downloads that can be resumed."""
_DRAFT_FOLDER = re.compile(
    rf".{_UNFINISHED}$|[_-]tmp([_-]\d+)?$|^\.?te?mp(-|[_.].*(ckpt|checkpoint|step|epoch))", re.IGNORECASE
)
_PRINTED = re.compile(r"(\.(txt|out|output|[oe]?\d*))?")
"""Suffixes of a stdout that is not a data file."""
_LOG = re.compile(r"(^|[._-])(log|stdout|stderr)(\.txt|\.\d+)?$|\.err$|\.tfevents\.", re.IGNORECASE)


class Kind(Enum):
    PLAIN = auto()
    OWN_LOG = auto()
    """The log that `run` gave the job."""
    LOG = auto()
    """The job never reads it back."""
    DRAFT = auto()
    """Written under a temporary name, to be renamed over a good file: it must be exact to the byte."""
    IN_DRAFT_FOLDER = auto()
    """Its folder is the draft, so it must also match the files there that the job has closed."""
    DATABASE = auto()
    """Part of a structure that the job also caches in memory, and that may span files it has closed."""
    IDLE_SQLITE = auto()
    """A SQLite database with no journal open. SQLite notices changes between its transactions."""


def kind_of(record: FileRecord, *, paths: Collection[str], outputs: Collection[str], sqlite: bool) -> Kind:
    """The kind of a file, by its leading record.

    :param paths: the paths of all the job's files.
    :param outputs: where the root's stdout and stderr go.
    :param sqlite: it begins with :data:`SQLITE_MAGIC`.
    """
    path, name = record.path, PurePosixPath(record.path).name
    if not record.writable:
        return Kind.PLAIN
    if not path.startswith("/dev/shm/"):  # what is there counts as the job's memory
        is_companion = path.endswith(_SQLITE_COMPANIONS) and path.rpartition("-")[0] in paths
        if is_companion or any(path + end in paths for end in _SQLITE_COMPANIONS):
            return Kind.DATABASE
        if sqlite:
            return Kind.IDLE_SQLITE
        if path not in outputs and _DATABASE.search(path):
            return Kind.DATABASE
        manifest = f"{path.removesuffix(name)}MANIFEST-"
        if _LEVELDB_LOG.fullmatch(name) and any(other.startswith(manifest) for other in paths):
            return Kind.DATABASE
    printed = path in outputs and _PRINTED.fullmatch(PurePosixPath(name).suffix)
    if record.sequential and (printed or _LOG.search(name)):
        return Kind.LOG
    return draft_kind(record) or Kind.PLAIN


def draft_kind(record: FileRecord) -> Kind | None:
    """DRAFT or IN_DRAFT_FOLDER, if a written file is named like one."""
    *folders, name = PurePosixPath(record.path).parts
    if record.mapped:
        return None
    if record.append:
        return Kind.DRAFT if _APPENDED_DRAFT.search(name) else None
    if any(map(_DRAFT_FOLDER.search, folders[-2:])):
        return Kind.IN_DRAFT_FOLDER
    return Kind.DRAFT if _DRAFT.search(name) else None
