"""Recognizes the files of databases by how a job has them open, mapped and locked. No I/O."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from posixpath import basename, dirname, join

from cw_snapshot.snapshot.files.records import FileRecord

SQLITE_COMPANIONS = ("-wal", "-shm", "-journal")
_COMMON_NAME = re.compile(r"\.(db|sqlite3?|duckdb|mdb|wal)$|/MANIFEST-\d+$")
"""Matches file names that suggest a database, such as `*.db`, but that other files may have too. So a match
counts only if the job has also locked a file in that folder, as a database of several files does.
"""
_SERVER_FILE = re.compile(
    r"""\.(ibd|wt|aof)$  # InnoDB, WiredTiger, Redis
    | /pg_(wal|xact)/[0-9A-F]+$ | /base/\d+/\d{3,}(_fsm|_vm|\.\d+)?$  # PostgreSQL""",
    re.VERBOSE,
)
"""Matches the files of database servers. These hold no lock near their files, so only the name identifies
them.
"""
_MANIFEST = re.compile(r"MANIFEST-\d+")
_LEVELDB_LOG = re.compile(r"\d+\.log")
_LEVELDB_TABLES = (".ldb", ".sst")
_LOCK_FILE_BYTES = 128
"""The size up to which a locked file is taken for a mere lock file, such as a pid file, and not for a
database.
"""


def _lock_tables(path: str) -> list[str]:
    """Return the paths at which SQLite or LMDB would keep the shared-memory file that lists a database's
    readers, such as `PATH-shm`.
    """
    beside = [join(dirname(path), "lock.mdb")] if basename(path) == "data.mdb" else []
    return [f"{path}-shm", f"{path}-lock", *beside]


def is_lock_table(record: FileRecord, paths: Collection[str], locked: Collection[str]) -> bool:
    """Return whether a file is the one in which SQLite or LMDB lists a database's readers: the job has it
    mapped and locked, and has the database open.
    """
    path = record.path
    candidates = (path.rpartition("-")[0], join(dirname(path), "data.mdb"))
    return (
        record.mapped
        and path in locked
        and any(database in paths and path in _lock_tables(database) for database in candidates)
    )


def has_companion(path: str, paths: Collection[str], locked: Collection[str]) -> bool:
    """Return whether the job's other files show that `path` is part of a SQLite or LMDB database. That is so
    if the job has the database's journal open or has locked its table of readers (`-shm`, `lock.mdb`), or if
    `path` is the journal of a database that the job has open.
    """
    is_journal_of_open_database = path.endswith(SQLITE_COMPANIONS) and path.rpartition("-")[0] in paths
    if is_journal_of_open_database:
        return True
    has_open_journal = any(path + suffix in paths for suffix in SQLITE_COMPANIONS)
    return has_open_journal or any(table in locked for table in _lock_tables(path))


def has_database_name(path: str, paths: Collection[str], locked: Collection[str] | None) -> bool:
    """Return whether a file's name marks it as part of a database. A common name such as `*.db` counts only
    if the job has locked a file in that folder.

    :param locked: the paths that the job has locked; None if they are not known, and then the name alone
        decides.
    """
    folder = dirname(path)
    if _SERVER_FILE.search(path):
        return True
    if _LEVELDB_LOG.fullmatch(basename(path)):
        return any(is_manifest(other) and dirname(other) == folder for other in paths)
    if not _COMMON_NAME.search(path):
        return False
    return locked is None or any(dirname(other) == folder for other in locked)


def is_used_like_database(record: FileRecord, locked: Collection[str]) -> bool:
    """Return whether the job has locked a file and writes it in place, as databases do."""
    return record.path in locked and not record.sequential and record.size > _LOCK_FILE_BYTES


def is_manifest(path: str) -> bool:
    """Return whether a path names a `MANIFEST-N` file, in which LevelDB and RocksDB list a database's files.
    Any process that opens the database replaces that file with a new one.
    """
    return bool(_MANIFEST.fullmatch(basename(path)))


def is_written(record: FileRecord, files: Iterable[FileRecord], began: float) -> bool:
    """Return whether data has gone into a database's file since the job began. Many programs open for writing
    what they only read.

    :param files: all the job's files.
    :param began: when the job started, in seconds since 1970.
    """
    data_files = [record]
    if is_manifest(record.path):
        # Merely opening the database writes a new manifest, so its tables decide.
        folder = dirname(record.path)
        data_files = [
            file for file in files if file.path.endswith(_LEVELDB_TABLES) and dirname(file.path) == folder
        ]
    return any(file.size and file.mtime_ns / 1e9 >= began for file in data_files)
