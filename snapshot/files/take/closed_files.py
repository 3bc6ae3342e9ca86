"""Stores the files that a job has made in /dev/shm and in its TMPDIR, but does not hold open at the snapshot.

A producer closes such a file and passes on its name, as torch's `file_system` sharing does. A file counts as
the job's if the job's user has made it since the job began, and its name occurs in the job's memory.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Collection, Iterator
from contextlib import ExitStack, suppress
from dataclasses import replace
from itertools import islice
from pathlib import Path
from posixpath import basename

from cw_snapshot.snapshot.files.contents import FileContents
from cw_snapshot.snapshot.files.records import FileRecord, is_volatile, with_stat
from cw_snapshot.snapshot.files.take import copy_selection, memory_search
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.kernel.access.roots import Root
from cw_snapshot.snapshot.kernel.access.trusted_paths import open_path

KEY = "closed_files"
"""The key in a tree's metadata for the records of these files. Older releases ignore it."""
SHARED_MEMORY = "/dev/shm"
_MOST_BYTES = 256 << 20
_IN_PAUSE_BYTES = 64 << 20
_SEARCH_IN_PAUSE_BYTES = 128 << 20
"""How much memory is searched for the names in a migration's pause: about 60 ms."""
_MOST_FILES = 256
"""How many files a take opens in the pause, so that it can read them after the job has deleted them."""
_MOST_NAMES = 10_000
"""How many names of a folder are listed in the pause. This many take about 4 ms."""
_SHORTEST_NAME = 8
"""A shorter name occurs in any memory, so the whole path is searched for."""
_WHAT = (
    "the snapshot lacks files in /tmp, /run or /dev/shm. No other node has these files, and a reboot "
    "removes them"
)
_FIX = "if the job needs them, keep them on a shared file system or copy them before a restore"


class ClosedFiles:
    """Finds and reads one tree's closed files. Call the methods in the order they are defined.

    :param folders: where to look; their subfolders are not searched.
    :param began: when the job started, in seconds since 1970.
    """

    def __init__(self, folders: Collection[str], root: Root, began: float, uid: int) -> None:
        self._folders = sorted(one for one in set(map(os.path.normpath, folders)) if is_volatile(f"{one}/"))
        self._root, self._began, self._uid = root, began, uid
        self._holding = ExitStack()
        self._found: list[FileRecord] = []
        self._held: dict[str, Path] = {}
        self.foreign: set[tuple[str, int]] = set()
        """The path and inode number of entries that are known not to be the job's."""
        self.records: list[FileRecord] = []
        self.findings: list[Finding] = []

    def prepare(self) -> None:
        """Before the pause, rule out the entries that are older than the job, or another user's."""
        for _ in self._candidates():
            pass

    def at_stop(self, held_by_job: Collection[str]) -> None:
        """In the pause, note and open the files that may be the job's."""
        closed = (one for one in self._candidates() if one.path not in held_by_job)
        self._found = sorted(closed, key=lambda one: -one.ctime_ns)
        for record in self._found[:_MOST_FILES]:
            with suppress(OSError), open_path(record.path, self._root) as file:
                if record.is_same_file(file.stat):
                    self._holding.callback(os.close, fd := os.dup(file.fd))
                    self._held[record.path] = Path(f"/proc/self/fd/{fd}")

    def rule_out_others(self, pids: Collection[int]) -> None:
        """Note which files are not the job's, and store nothing. This saves time in a migration's pause."""
        with self._holding:
            self._search(pids, memory_search.BUDGET_BYTES)

    def capture(self, pids: Collection[int], *, in_pause: bool = False) -> dict[str, FileContents]:
        """Return the contents of the job's closed files, by the name under which each is stored.

        :param pids: the processes that have the job's memory as it was in the pause.
        :param in_pause: the job waits for this, as in a migration, so less is searched and read.
        """
        with self._holding:
            own, unknown = self._search(
                pids, _SEARCH_IN_PAUSE_BYTES if in_pause else memory_search.BUDGET_BYTES
            )
            carried = self._read(
                copy_selection.within_budget(own, _IN_PAUSE_BYTES if in_pause else _MOST_BYTES)
            )
        stored = {one.path for one in self.records}
        lacking = [f"{one.path}, {one.size} bytes, closed" for one in own if one.path not in stored]
        if self._uid:  # root's files may be those of any service
            doubtful = (one.path for one in unknown if one.path.startswith(f"{SHARED_MEMORY}/"))
            lacking += [f"{path} is closed, and may be the job's" for path in doubtful]
        self.findings = [Finding("volatile-files", Severity.WARNING, _WHAT, line, _FIX) for line in lacking]
        return carried

    def _search(self, pids: Collection[int], budget: int) -> tuple[list[FileRecord], list[FileRecord]]:
        """Return the files whose names the job knows, and those that the search could not decide."""
        known, complete = memory_search.search(pids, {_searched_name(one) for one in self._found}, budget)
        own = [one for one in self._found if _searched_name(one) in known]
        others = [one for one in self._found if _searched_name(one) not in known]
        if complete:
            self.foreign |= {(one.path, one.ino) for one in others}
        return own, [] if complete else others

    def close(self) -> None:
        self._holding.close()

    def _candidates(self) -> Iterator[FileRecord]:
        for folder in self._folders:
            with suppress(OSError), open_path(folder, self._root) as held, os.scandir(held.path) as entries:
                for entry in islice(entries, _MOST_NAMES):
                    identity = f"{folder}/{entry.name}", entry.inode()
                    if identity in self.foreign or not entry.is_file(follow_symlinks=False):
                        continue
                    with suppress(OSError):  # removed meanwhile
                        if self._may_be_own(entry.name, now := entry.stat(follow_symlinks=False)):
                            yield with_stat(FileRecord(0, identity[0], os.O_RDONLY, 0, 0, 0), now)
                        else:
                            self.foreign.add(identity)

    def _may_be_own(self, name: str, now: os.stat_result) -> bool:
        # A named semaphore is mapped under a deleted name, and comes back with that mapping.
        if name.startswith("sem.") or now.st_mode & (stat.S_ISUID | stat.S_ISGID):
            return False
        return now.st_uid == self._uid and now.st_ctime >= self._began

    def _read(self, records: list[FileRecord]) -> dict[str, FileContents]:
        carried: dict[str, FileContents] = {}
        for record in records:
            with suppress(OSError, KeyError):
                contents = FileContents.read(path := self._held[record.path], record.size)
                now = path.stat()
                if (now.st_size, now.st_mtime_ns) == (record.size, record.mtime_ns):
                    carried[stream := f"file/closed-{len(carried)}"] = contents
                    self.records.append(replace(record, carried=stream, digest=contents.digest()))
        return carried


def _searched_name(record: FileRecord) -> str:
    name = basename(record.path)
    return name if len(name) >= _SHORTEST_NAME else record.path
