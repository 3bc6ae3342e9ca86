"""Recreates in a container the files that the snapshot's container had written, going through the container's
mounts and not its overlay's upper folder. Its processes may rename things meanwhile, so no step follows a
link, enters another mount, or opens a file that was there before.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

from cw_snapshot.snapshot.files.container.areas import WritableAreas, innermost
from cw_snapshot.snapshot.files.container.changes_format import FOLDERS, ChangeEntry, ChangeType
from cw_snapshot.snapshot.files.container.changes_walk import opened_beneath
from cw_snapshot.snapshot.files.records import is_within


class ChangeWriter:
    """Creates, renames and removes files on those writable mounts of a container whose files a snapshot
    stores.

    :param tops: a descriptor of each of these mounts, by mount point.
    """

    def __init__(self, areas: WritableAreas, tops: Mapping[str, int]) -> None:
        self._areas = areas
        self._tops = tops
        self.added: list[str] = []
        """The paths that the restore has created in the container where nothing was before. A failed restore
        removes them again.
        """
        self.found: set[str] = set()
        """The paths of the snapshot's folders that the new container had already, with the right owner and
        mode. A failed restore has nothing to undo for them.
        """
        self.inodes: dict[str, int] = {}
        """The inode number of each file that we created, by path."""

    @contextmanager
    def _parent(self, path: str) -> Iterator[tuple[int, str]]:
        """Yield a descriptor of the container's folder that contains `path`, and the path's last component.
        An OSError in the block is raised again with the whole path as its file name.
        """
        parent, _, name = path.rpartition("/")
        area = innermost(parent, self._areas.points)
        try:
            with opened_beneath(self._tops[area], parent[len(area) :], os.O_PATH | os.O_DIRECTORY) as folder:
                yield folder, name
        except OSError as error:
            raise OSError(error.errno, error.strerror, path) from None

    def rename(self, path: str, new_name: str) -> None:
        """Rename the container's file at `path` to `new_name`, within the same folder."""
        with self._parent(path) as (folder, name):
            os.rename(name, new_name, src_dir_fd=folder, dst_dir_fd=folder)

    def write(self, entries: Mapping[str, ChangeEntry], data: int, own: Collection[str]) -> None:
        """Create, replace or delete each path of `entries` in the container, as the snapshot has recorded it.

        :param data: a descriptor from which the files' contents are read.
        :param own: the paths that this container has written itself; they stay even in a folder that the
            restore otherwise empties.
        """
        for path, entry in entries.items():
            with self._parent(path) as (folder, name):
                if not self._make_room(entry, folder, name):
                    self._make(entry, folder, name, data)
                elif entry.type is ChangeType.OPAQUE:
                    for child in self._children(path):
                        if child not in entries and child not in own:
                            self.remove(child)
        for entry in reversed([entry for entry in entries.values() if entry.type in FOLDERS]):
            with self._parent(entry.path) as (folder, name), opened_beneath(folder, name) as fd:
                _set_attributes(fd, entry)

    def _make_room(self, entry: ChangeEntry, folder: int, name: str) -> bool:
        """Remove whatever is at the path that is about to be restored. Returns True instead if it can stay: a
        folder where a folder belongs, or an identical symbolic link.
        """
        try:
            now = os.lstat(name, dir_fd=folder)
        except FileNotFoundError:
            self.added.append(entry.path)
            return False
        alike = (stat.S_IMODE(now.st_mode), now.st_uid, now.st_gid) == (entry.mode, entry.uid, entry.gid)
        if entry.type in FOLDERS and stat.S_ISDIR(now.st_mode):
            if alike:
                self.found.add(entry.path)
            return True
        both_links = entry.type is ChangeType.SYMLINK and stat.S_ISLNK(now.st_mode)
        if both_links and alike and os.readlink(name, dir_fd=folder) == entry.target:
            return True  # runtimes make some in every container
        self.remove(entry.path)
        return False

    def _make(self, entry: ChangeEntry, folder: int, name: str, data: int) -> None:
        match entry.type:
            case ChangeType.FOLDER | ChangeType.OPAQUE:
                os.mkdir(name, 0o700, dir_fd=folder)
            case ChangeType.FILE:
                fd = os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=folder)
                try:
                    _fill(fd, entry, data)
                    _set_attributes(fd, entry)
                    self.inodes[entry.path] = os.fstat(fd).st_ino
                finally:
                    os.close(fd)
            case ChangeType.HARDLINK:
                with self._parent(entry.target) as first, opened_beneath(*first, os.O_PATH) as fd:
                    _require_same_file(os.fstat(fd).st_ino == self.inodes[entry.target])
                    os.link(f"/proc/self/fd/{fd}", name, dst_dir_fd=folder, follow_symlinks=True)
                self.inodes[entry.path] = self.inodes[entry.target]
            case ChangeType.SYMLINK:
                os.symlink(entry.target, name, dir_fd=folder)
                _finish_special(entry, folder, name, stat.S_IFLNK)
            case ChangeType.FIFO:
                os.mkfifo(name, 0o600, dir_fd=folder)
                _finish_special(entry, folder, name, stat.S_IFIFO)

    def _children(self, path: str) -> list[str]:
        with self._parent(path) as (folder, name), opened_beneath(folder, name) as fd:
            return [f"{path}/{child}" for child in os.listdir(fd)]

    def remove(self, top: str) -> None:
        """Delete the container's file or folder at `top`, recursively. Mount points and the folders that lead
        to them stay.
        """
        pending = [top]
        folders = []
        while pending:
            path = pending.pop()
            if path in self._areas.points:
                continue
            try:
                with suppress(FileNotFoundError), self._parent(path) as (folder, name):
                    os.unlink(name, dir_fd=folder)
            except IsADirectoryError:
                folders.append(path)
                pending += self._children(path)
        for path in reversed(folders):
            if not any(is_within(point, path) for point in self._areas.points):
                with self._parent(path) as (folder, name):
                    os.rmdir(name, dir_fd=folder)


def _require_same_file(ours: bool) -> None:
    if not ours:
        raise OSError(errno.ESTALE, "the file was replaced while it was being created")


def _fill(fd: int, entry: ChangeEntry, data: int) -> None:
    os.ftruncate(fd, entry.size)
    for offset, at, length in entry.extents:
        os.lseek(fd, offset, os.SEEK_SET)
        done = 0
        while done < length:  # the list was checked against the size of `data`
            done += os.sendfile(fd, data, at + done, length - done)


def _finish_special(entry: ChangeEntry, folder: int, name: str, kind: int) -> None:
    with opened_beneath(folder, name, os.O_PATH) as fd:
        _require_same_file(stat.S_IFMT(os.fstat(fd).st_mode) == kind)
        # The kernel jumps to the inode itself and stops there, even at a link (fs/namei.c, nd_jump_link).
        _set_attributes(Path(f"/proc/self/fd/{fd}"), entry)


def _set_attributes(file: int | Path, entry: ChangeEntry) -> None:
    os.chown(file, entry.uid, entry.gid)
    if entry.type is not ChangeType.SYMLINK:
        os.chmod(file, entry.mode)  # noqa: PTH101 (may be a descriptor)
    os.utime(file, ns=(entry.mtime_ns, entry.mtime_ns))
