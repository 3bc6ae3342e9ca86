"""Finds the temporary folders that a job relies on although it may hold nothing open in them, as wandb does,
so that a restore can recreate them.

mkdtemp and `mktemp -d` make a folder with mode 0700 and a random name. Such a folder counts as the job's if
the job's user has made it since the job began, and its name occurs in the job's memory. If the memory could
not be searched fully, the folder is included as a guess: recreating another job's folder empty does no harm.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from posixpath import basename, dirname

from cw_snapshot.snapshot.files.records import is_volatile
from cw_snapshot.snapshot.files.take import memory_search
from cw_snapshot.snapshot.files.take.required_paths import PathKind, RequiredPath, birth_time
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.kernel.access.roots import Root
from cw_snapshot.snapshot.kernel.access.trusted_paths import open_path

_PRIVATE = 0o700
MAX_NAMES = 100_000
"""The limit on the directory entries that one search for a job's temporary folders examines. It applies once
to TMPDIR, which other jobs fill too, and again to the contents of the folders that were found.
"""
_FOLDER_COST = 10
"""How many directory entries a folder counts as, toward the limit on the search of TMPDIR. It costs more than
a file, because its owner and creation time are read too.
"""
_MAX_GUESSES = 64
_MAX_SUBFOLDERS = 256


class TemporaryFolderSearch:
    """Searches TMPDIR for a job's temporary folders during one take.

    :param root: our path to the job's file system root.
    :param began: when the job started, in seconds since 1970.
    :param is_own: maps the path of each folder that an earlier search has judged to whether it is the job's.
        This search adds its own results.
    """

    def __init__(self, tmpdir: str, root: Root, began: float, uid: int, is_own: dict[str, bool]) -> None:
        self._top = os.path.normpath(tmpdir)
        self._root = root
        self._began = began
        self._uid = uid
        self._is_own = is_own
        self._names_left = 0
        self.findings: list[Finding] = []

    def find(self, held: Iterable[str], pids: Collection[int]) -> list[RequiredPath]:
        """Return the job's temporary folders, and the folders inside them.

        :param held: the paths of the job's files. A subfolder of TMPDIR that contains one of them is searched
            too, because Dask makes its temporary folders there, each beside a lock file that it holds open.
        :param pids: the job's processes, whose memory is searched for the folders' names; empty if there is
            no time for that.
        """
        if not is_volatile(f"{self._top}/"):
            return []
        self._names_left = MAX_NAMES
        tops = sorted({folder for folder in map(dirname, held) if dirname(folder) == self._top})
        new = sorted(one for top in (*tops, self._top) for one in self._new_folders(top))
        private = [path for _, path, mode in new if mode == _PRIVATE]
        if self._names_left < 0:
            what = "TMPDIR is too full to search: a restore may lack temporary folders of the job"
            fix = "give the job a TMPDIR of its own"
            self.findings = [Finding("volatile-files", Severity.WARNING, what, self._top, fix)]
        known, complete = memory_search.search(pids, set(map(basename, private)))
        self._is_own |= {p: basename(p) in known for p in private if complete or basename(p) in known}
        own = [path for path in private if self._is_own.get(path)]
        guesses = [path for path in private if path not in self._is_own][:_MAX_GUESSES]
        return self._with_subfolders(own, guessed=False) + self._with_subfolders(guesses, guessed=True)

    def _with_subfolders(self, outer: list[str], *, guessed: bool) -> list[RequiredPath]:
        self._names_left = MAX_NAMES
        found = list(outer)
        for folder in found:  # breadth first. A folder that is left out counts as a lost entry of its parent
            if (room := len(outer) + _MAX_SUBFOLDERS - len(found)) > 0:
                found += [path for _, path, _ in sorted(self._new_folders(folder))[:room]]
        return [
            RequiredPath(path, PathKind.ABOVE, _PRIVATE, self._uid, made=True, guessed=guessed)
            for path in found
        ]

    def _new_folders(self, parent: str) -> Iterator[tuple[float, str, int]]:
        """Yield creation time, path and permissions of each folder that the user has made in `parent` since
        the job began.
        """
        with suppress(OSError), open_path(parent, self._root) as folder, os.scandir(folder.path) as entries:
            for entry in entries:
                is_folder = entry.is_dir(follow_symlinks=False)
                self._names_left -= _FOLDER_COST if is_folder else 1
                if self._names_left < 0:
                    return
                with suppress(OSError):  # removed meanwhile
                    if is_folder and (made := birth_time(folder.path / entry.name) or 0) >= self._began:
                        seen = entry.stat(follow_symlinks=False)
                        if seen.st_uid == self._uid and stat.S_ISDIR(seen.st_mode):
                            yield made, f"{parent}/{entry.name}", stat.S_IMODE(seen.st_mode)
