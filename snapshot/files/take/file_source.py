"""Reads one version of a file piece by piece, and notices if the file changes meanwhile."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import TYPE_CHECKING

from blake3 import blake3

from cw_snapshot.snapshot.files.contents import data_runs, hash_zeros
from cw_snapshot.snapshot.kernel.access.roots import Root
from cw_snapshot.snapshot.kernel.access.trusted_paths import open_path

if TYPE_CHECKING:
    from cw_snapshot.snapshot.kernel.pagemap import Runs

Version = tuple[int, ...]


def version_of(file_stat: os.stat_result) -> Version:
    """Return a file's device, inode, size, mtime and ctime. No user can set the ctime back."""
    return file_stat.st_dev, file_stat.st_ino, file_stat.st_size, file_stat.st_mtime_ns, file_stat.st_ctime_ns


def open_version(path: str, listed: os.stat_result, root: Root) -> int | None:
    """Open a file for reading if it still is the one that was `listed`, and this thread may; else None."""
    with suppress(OSError), open_path(path, root) as file:
        if version_of(file.stat) == version_of(listed):
            return os.open(file.path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)  # never wait for a lease
    return None


class FileSource:
    """An open file without its holes, with the interface through which a snapshot reads memory pages.

    A file that changes or can't be read does not fail the take. The rest then reads as zeros, and
    :attr:`is_intact` is False.

    :param fd: stays the caller's.
    :param hashes: compute :attr:`digest`, for which the file must be read in ascending order.
    """

    changes_as_a_whole = True

    def __init__(self, fd: int, listed: os.stat_result, *, hashes: bool = False) -> None:
        self._fd = fd
        self._version = version_of(listed)
        self._hasher = blake3() if hashes else None
        self._hashed_bytes = 0
        self.size = listed.st_size
        self.reads_in_any_order = not hashes
        self.is_intact = True
        self.digest = ""
        """The BLAKE3 hash of the whole file, after :meth:`finish`."""
        self._runs: Runs = []
        try:
            self._runs = list(data_runs(fd, self.size))
        except OSError:
            self.is_intact = False

    def runs(self) -> Runs:
        return self._runs

    def read_into(self, start: int, buffer: memoryview) -> None:
        content = buffer[: self.size - start]
        filled = 0
        with suppress(OSError):
            while self.is_intact and filled < len(content):
                count = os.preadv(self._fd, [content[filled:]], start + filled)
                if not count:
                    break
                filled += count
        buffer[filled:] = bytes(len(buffer) - filled)
        if filled < len(content) or not self._is_unchanged():
            self.is_intact = False
        elif self._hasher:
            hash_zeros(self._hasher, start - self._hashed_bytes)
            self._hasher.update(content)
            self._hashed_bytes = start + filled

    def finish(self) -> None:
        if not self._is_unchanged():
            self.is_intact = False
        if self._hasher and self.is_intact:
            hash_zeros(self._hasher, self.size - self._hashed_bytes)
            self.digest = self._hasher.hexdigest()

    def _is_unchanged(self) -> bool:
        with suppress(OSError):
            return version_of(os.fstat(self._fd)) == self._version
        return False
