"""Keeps the streams of files at rest that a migration sends before its pause, on the new container's disk.

Each stream becomes a hidden file at the top of the area or volume to which its first file belongs. The pause
then only renames a large file to its path. The container's processes may replace these names meanwhile, so
each is checked by its inode before it is used.
"""

from __future__ import annotations

import errno
import os
import secrets
import stat
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cached_property, partial
from typing import NamedTuple

from cw_snapshot.snapshot.files.container.areas import WritableAreas, innermost, is_wrapped_pod, of_container
from cw_snapshot.snapshot.files.container.changes_walk import ARRIVING, opened_beneath
from cw_snapshot.snapshot.files.sink import write_parts
from cw_snapshot.snapshot.kernel.access import credentials
from cw_snapshot.snapshot.kernel.access.roots import ContainerRoot, as_its_user
from cw_snapshot.snapshot.kernel.access.trusted_paths import open_path


class _HiddenFile(NamedTuple):
    area: str
    name: str
    inode: int


class ArrivedStreams:
    """The streams that one migration has sent into a container. :meth:`open` and :meth:`move` need the
    credentials of the container's user. All methods raise OSError.
    """

    def __init__(self, root: ContainerRoot) -> None:
        self._root = root
        self._lock = threading.Lock()
        self._files: dict[str, _HiddenFile] = {}
        self._is_closed = False

    @cached_property
    def _areas(self) -> WritableAreas:
        return of_container(self._root)

    def __contains__(self, stream: str) -> bool:
        return stream in self._files

    def write(self, stream: str, path: str, size: int, offset: int, content: memoryview) -> None:
        """Write a piece of a stream of `size` bytes, whose first file has this `path`. Thread-safe."""

        def create_and_open() -> int:
            with self._lock:
                if stream not in self._files:
                    self._create(stream, innermost(path, self._areas.points), size)
            return self.open(stream, os.O_WRONLY)

        fd = as_its_user(self._root, create_and_open)
        try:
            write_parts(fd, offset, [content])
        finally:
            os.close(fd)

    def _create(self, stream: str, area: str, size: int) -> None:
        is_area = area in self._areas.carried
        if self._is_closed or not (is_area or is_wrapped_pod(self._root)):
            raise OSError(errno.EROFS, "the new container takes no files here", area)
        if not self._files:
            self._remove_hidden_files()  # of a migration that was killed
        # On a volume, we may write only where the job may.
        who = None if is_area else credentials.of_container(self._root)
        credentials.call_as(who, partial(self._create_hidden_file, stream, area, size))

    def _create_hidden_file(self, stream: str, area: str, size: int) -> None:
        name = ARRIVING + secrets.token_hex(8)
        with open_path(area, self._root) as top:
            fd = os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600, dir_fd=top.fd)
        try:
            self._files[stream] = _HiddenFile(area, name, os.fstat(fd).st_ino)
            os.ftruncate(fd, size)
        finally:
            os.close(fd)

    def open(self, stream: str, flags: int) -> int:
        """Return a new descriptor of a stream's file."""
        with self._location(stream) as (top_fd, hidden):
            return _open_checked(top_fd, hidden.name, hidden.inode, flags)

    def move(self, stream: str, parent_fd: int, name: str) -> int:
        """Rename a stream's file to its real name, and return a new descriptor of it."""
        with self._location(stream) as (top_fd, hidden):
            os.rename(hidden.name, name, src_dir_fd=top_fd, dst_dir_fd=parent_fd)
        return _open_checked(parent_fd, name, hidden.inode, os.O_RDONLY)

    @contextmanager
    def _location(self, stream: str) -> Iterator[tuple[int, _HiddenFile]]:
        hidden = self._files[stream]
        with open_path(hidden.area, self._root) as top:
            yield top.fd, hidden

    def close(self) -> None:
        """Remove the files that have not been moved, and accept no more. Never raises."""
        with self._lock:
            had_files = bool(self._files) and not self._is_closed
            self._is_closed = True
            if had_files:
                as_its_user(self._root, self._remove_hidden_files)

    def _remove_hidden_files(self) -> None:
        # A volume may have those of another job's migration too.
        for hidden in self._files.values():
            with suppress(OSError), open_path(hidden.area, self._root) as top:
                os.unlink(hidden.name, dir_fd=top.fd)
        for area in self._areas.carried:
            # The container may have ended.
            with suppress(OSError), open_path(area, self._root) as top:
                for name in os.listdir(top.path):
                    if name.startswith(ARRIVING):
                        os.unlink(name, dir_fd=top.fd)


def _open_checked(folder_fd: int, name: str, inode: int, flags: int) -> int:
    with opened_beneath(folder_fd, name, os.O_PATH) as fd:
        file_stat = os.fstat(fd)
        if not stat.S_ISREG(file_stat.st_mode) or file_stat.st_ino != inode:
            raise OSError(errno.ESTALE, "the file was replaced while it arrived", name)
        return os.open(f"/proc/self/fd/{fd}", flags | os.O_CLOEXEC)
