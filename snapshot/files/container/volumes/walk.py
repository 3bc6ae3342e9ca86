"""Lists what a job has written on one volume: what has changed since it began, and what it may write."""

from __future__ import annotations

import errno
import os
import stat
import time
from collections.abc import Collection, Iterator
from contextlib import suppress
from typing import NamedTuple

from cw_snapshot.snapshot.files.container.changes_walk import VANISHED, WalkedEntry, opened_beneath
from cw_snapshot.snapshot.files.take import mtimes
from cw_snapshot.snapshot.files.take.required_paths import birth_time
from cw_snapshot.snapshot.kernel.access.credentials import check_access
from cw_snapshot.snapshot.kernel.access.roots import ContainerRoot
from cw_snapshot.snapshot.kernel.access.trusted_paths import PathHandle, open_path

MOST_NAMES = 500_000
"""How many names of a volume are listed, whoever has written them. That takes a few seconds."""
_MOST_NAMES_IN_PAUSE = 5_000
"""A volume with more names has only those folders listed in the pause in which something has happened."""
OURS = ".cw-"
"""A part of the names of our backups and unfinished files, which are not the job's."""


class _QuietFolder(NamedTuple):
    """A folder in which the job had written nothing but subfolders."""

    ctime_ns: int
    subfolders: list[tuple[WalkedEntry, bool]]


class VolumeWalk:
    """Walks one volume, several times in a take. Iterate with the job's credentials.

    :param points: the container's mount points. No other mount is entered.
    """

    def __init__(self, root: ContainerRoot, point: str, points: Collection[str], since_ns: int) -> None:
        self._root = root
        self._point = point
        self._points = points
        self._since_ns = since_ns
        self._quiet: dict[str, _QuietFolder] = {}
        self._names = 0
        self.foreign: Collection[str] = ()
        """The new paths that are somebody else's."""

    def outermost_new_paths(self) -> list[str]:
        """Return the new folders, and the new or changed files outside of those."""
        return [walked.path for _, walked in self._written(enters_new_folders=False, in_pause=False)]

    def entries(self, *, in_pause: bool) -> Iterator[WalkedEntry]:
        """Yield the job's files and folders, each after the folders that lead to it. Raises OSError."""
        yielded: set[str] = set()
        for above, walked in self._written(enters_new_folders=True, in_pause=in_pause):
            for entry in (*above, walked):
                if entry.path not in yielded:
                    yielded.add(entry.path)
                    yield entry

    def _written(
        self, *, enters_new_folders: bool, in_pause: bool
    ) -> Iterator[tuple[list[WalkedEntry], WalkedEntry]]:
        """Yield each of the job's entries with the folders above it."""
        known = self._quiet if in_pause and self._names > _MOST_NAMES_IN_PAUSE else {}
        self._quiet = {}
        self._names = 0
        with open_path(self._point, self._root) as top:
            if not stat.S_ISDIR(top.stat.st_mode):
                self._require_unchanged(top)
                return
            pending: list[tuple[str, list[WalkedEntry]]] = [(self._point, [])]
            while pending:
                path, above = pending.pop()
                for walked, is_written in self._folder_entries(top.fd, path, known.get(path)):
                    if is_written:
                        yield above, walked
                    if stat.S_ISDIR(walked.stat.st_mode) and (enters_new_folders or not is_written):
                        pending.append((walked.path, [*above, walked]))

    def _require_unchanged(self, top: PathHandle) -> None:
        has_changed = stat.S_ISREG(top.stat.st_mode) and top.stat.st_ctime_ns >= self._since_ns
        if has_changed and _may_write(top):
            why = "this mounted file has changed, and can't be replaced in a new pod; mount its folder"
            raise OSError(errno.EBUSY, why, self._point)

    def _folder_entries(
        self, top_fd: int, path: str, quiet: _QuietFolder | None
    ) -> Iterator[tuple[WalkedEntry, bool]]:
        """Yield a folder's subfolders and the job's files in it, and whether the job has written each."""
        try:
            with opened_beneath(top_fd, path.removeprefix(self._point)) as folder_fd:
                if quiet and os.fstat(folder_fd).st_ctime_ns == quiet.ctime_ns:
                    yield from quiet.subfolders
                else:
                    yield from self._list(path, folder_fd)
        except OSError as error:
            if error.errno == errno.E2BIG:
                raise
            if error.errno not in (*VANISHED, errno.EACCES):  # a closed folder is not the job's
                raise OSError(error.errno, error.strerror, path) from None

    def _list(self, parent: str, folder_fd: int) -> Iterator[tuple[WalkedEntry, bool]]:
        ctime_ns = os.fstat(folder_fd).st_ctime_ns
        is_quiet = mtimes.is_past(ctime_ns, time.time_ns())
        subfolders = []
        with os.scandir(folder_fd) as listing:
            for entry in listing:
                self._count_name()
                path = f"{parent}/{entry.name}"
                is_skipped = path in self._points or path in self.foreign
                if is_skipped or OURS in entry.name:
                    continue
                try:
                    walked = WalkedEntry(path, os.lstat(entry.name, dir_fd=folder_fd), folder_fd, entry.name)
                except FileNotFoundError:
                    continue
                is_written = self._is_written(walked)
                if stat.S_ISDIR(walked.stat.st_mode):
                    subfolders.append((walked, is_written))
                elif is_written:
                    is_quiet = False
                    yield walked, True
        yield from subfolders
        if is_quiet:
            self._quiet[parent] = _QuietFolder(ctime_ns, subfolders)

    def _count_name(self) -> None:
        self._names += 1
        if self._names > MOST_NAMES:
            why = (
                f"this volume has more than {MOST_NAMES} names to search for the job's files; mount it with "
                "`readOnly: true`, and what the job writes with a `subPath`"
            )
            raise OSError(errno.E2BIG, why, self._point)

    def _is_written(self, walked: WalkedEntry) -> bool:
        if walked.stat.st_ctime_ns < self._since_ns or stat.S_ISSOCK(walked.stat.st_mode):
            return False
        with suppress(OSError), opened_beneath(walked.folder, walked.name, os.O_PATH) as fd:  # it is gone
            handle = PathHandle(fd, walked.stat, [walked.folder])
            # Anybody's new file changes its folder's ctime.
            created = birth_time(handle) if stat.S_ISDIR(walked.stat.st_mode) else None
            is_old_folder = created is not None and created < self._since_ns / mtimes.SECOND
            return not is_old_folder and _may_write(handle)
        return False


def _may_write(file: PathHandle) -> bool:
    """Return whether the job could have written a file. Owners prove little: root's `tar` keeps them."""
    if file.stat.st_uid == os.geteuid():
        return True
    try:
        if stat.S_ISLNK(file.stat.st_mode):
            check_access(file.above[-1], os.W_OK)
        else:
            check_access(file.fd, os.R_OK | os.W_OK)
    except OSError:
        return False
    return True
