"""A repository in a directory, on a local or a shared file system.

Each object is a file, with the object's name as its path below the repository's directory. Files have mode
0600, and directories 0700, unless the owner lets others read (see `readers.py`). A request that meets a
passing fault is repeated (`directory_retries.py`). `directory_writer.py` makes writes atomic.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from copy import copy
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import TypeVar

from cw_snapshot.storage.backends.backend import Backend, StoredObject, check_name, check_prefix
from cw_snapshot.storage.backends.directory_leftovers import STAGED_SUFFIX, LeftoverRemover
from cw_snapshot.storage.backends.directory_retries import PATIENCE, DirectoryRetries
from cw_snapshot.storage.backends.directory_root import UNSUPPORTED, DirectoryRoot, fsync_directory
from cw_snapshot.storage.backends.directory_writer import DirectoryWriter
from cw_snapshot.storage.backends.layout import HINTS
from cw_snapshot.storage.backends.safe_open import open_in
from cw_snapshot.storage.errors import (
    ObjectMissingError,
    ObjectTooShortError,
    ObjectUnreadableError,
    StoreError,
    StoreFullError,
    StoreNotPermittedError,
    StoreReadOnlyError,
    StoreUnreachableError,
)
from cw_snapshot.storage.pages import Bytes, page_buffer

_Result = TypeVar("_Result")
_FULL = {errno.ENOSPC, errno.EDQUOT, errno.EFBIG}
_REFUSED = {errno.EACCES, errno.EPERM}


class StoreUnsuitableError(StoreError):
    """The file system of {store} can't hold a repository: {what}.

    Fix: use a file system that can rename files. If the directory is a mounted bucket, address it as
    `s3://BUCKET/PREFIX`.
    """

    code = "store-unsuitable"


class DirectoryBackend(Backend):
    """Stores objects as files below a directory. :class:`Backend` states the contract."""

    def __init__(
        self,
        root: Path,
        *,
        create: bool = False,
        stale_after: timedelta = timedelta(days=1),
        patience: timedelta = PATIENCE,
        known_to_work: bool = False,
    ) -> None:
        """Open the store at `root`. With `create`, make the directory if it is missing.

        Without `create` nothing ever makes the root: if its file system is not mounted, writing
        fails instead of filling the mount point.

        :param stale_after: the age at which a temporary file counts as left behind. It must exceed the time
            one object takes to write.
        :param patience: how long a request is repeated after a fault that may pass.
        :param known_to_work: another process has used the directory, so even the first request gets all of
            the patience.
        """
        self._retries = DirectoryRetries(patience, answered=known_to_work)
        self._root = DirectoryRoot(root, self._retries)
        self._leftovers = LeftoverRemover(self._root, stale_after)
        self._writer = DirectoryWriter(self._root, self._leftovers)
        self._stopped: Callable[[], bool] = lambda: False
        if create:
            self._retry("", lambda: root.mkdir(mode=0o700, parents=True, exist_ok=True))

    @property
    def location(self) -> str:
        return str(self._root.path)

    def with_cancellation(self, stopped: Callable[[], bool]) -> DirectoryBackend:
        view = copy(self)
        view._stopped = stopped
        return view

    def put(self, name: str, data: Bytes) -> None:
        self._writer.store(name, data, self._retry, replace=True)

    def put_if_absent(self, name: str, data: Bytes) -> bool:
        return self._writer.store(name, data, self._retry, replace=False)

    def get_range(self, name: str, offset: int = 0, length: int | None = None) -> Bytes:
        return self._retry(name, lambda: self._get(name, offset, length, None))

    def get_range_into(self, name: str, offset: int, buffer: memoryview) -> Bytes:
        return self._retry(name, lambda: self._get(name, offset, len(buffer), buffer))

    @property
    def read_size(self) -> int:
        """16 MiB. With smaller reads, opening packs and deriving keys hold the GIL for over 0.1 s per GB."""
        return 16 << 20

    def _get(self, name: str, offset: int, length: int | None, buffer: memoryview | None) -> Bytes:
        with self._opened(name) as descriptor:
            size = os.fstat(descriptor).st_size
            end = size if length is None else offset + length
            if not 0 <= offset <= end <= size:
                raise ObjectTooShortError(name=name, store=self.location, end=max(offset, end))
            try:
                return _read(descriptor, offset, _new_buffer(end - offset) if buffer is None else buffer)
            except OSError as error:
                if error.errno != errno.EIO:
                    raise
                # The file has opened, so if this lasts, it is a bad sector and the rest of the store is fine.
                raise ObjectUnreadableError(name=name, store=self.location, what=error.strerror) from error

    def list(self, prefix: str) -> Iterator[StoredObject]:
        check_prefix(prefix)
        self._retry(prefix, self._root.require)
        yield from self._walk(prefix)

    def head(self, name: str) -> int | None:
        check_name(name)
        status = self._retry(name, lambda: self._root.if_present(name, Path.stat))
        return status.st_size if status and stat.S_ISREG(status.st_mode) else None

    def delete(self, name: str) -> None:
        check_name(name)
        repeated = False

        def unlink(path: Path) -> None:
            nonlocal repeated
            # An earlier try may have removed the name, and not made that durable.
            missing_ok = repeated
            repeated = True
            path.unlink(missing_ok=missing_ok)
            fsync_directory(path.parent)

        self._retry(name, lambda: self._root.if_present(name, unlink))

    def clock(self) -> float | None:
        """Return the file system's current time, by touching the repository's directory and reading its
        modification time. On a file server that is the server's clock.
        """
        self._retry("", lambda: os.utime(self._root.path))
        now = self._retry("", self._root.path.stat).st_mtime
        self._leftovers.note_write(now)
        return now

    def check_writable(self) -> None:
        self._retry("", self._writer.try_writing)

    @contextmanager
    def _opened(self, name: str) -> Iterator[int]:
        check_name(name)
        flags = os.O_RDONLY | os.O_NONBLOCK
        descriptor = self._root.if_present(name, lambda path: open_in(path.parent, path.name, flags))
        if descriptor is None:
            raise ObjectMissingError(name=name, store=self.location)
        try:
            if stat.S_ISFIFO(os.fstat(descriptor).st_mode):
                raise ObjectUnreadableError(name=name, store=self.location, what="it is a FIFO")
            yield descriptor
        finally:
            os.close(descriptor)

    def _walk(self, prefix: str) -> Iterator[StoredObject]:
        """Yield the objects below `prefix`, and remove the leftovers of crashed writers on the way."""
        for entry in self._retry(prefix, lambda: self._root.entries(prefix)):
            name = prefix + entry
            if entry.startswith("."):
                if entry.endswith(STAGED_SUFFIX):
                    self._leftovers.remove_file_if_stale(name)
                continue
            path = f"{self._root.path}/{name}"
            try:
                status: os.stat_result | None = os.lstat(path)
            except OSError:  # only now use the safe path with retries, which costs several times as much
                status = self._retry(name, partial(self._root.if_present, name, Path.lstat))
            if status is None:  # deleted since
                continue
            if stat.S_ISREG(status.st_mode):
                yield StoredObject(name, status.st_size, status.st_mtime)
            elif stat.S_ISDIR(status.st_mode):
                yield from self._walk(f"{name}/")
                if name.startswith(HINTS):
                    self._leftovers.remove_folder_if_stale(name, status)

    def _retry(self, name: str, request: Callable[[], _Result]) -> _Result:
        def translated() -> _Result:
            with self._translating_errors(name):
                return request()

        return self._retries.run(translated, self._stopped)

    @contextmanager
    def _translating_errors(self, name: str) -> Iterator[None]:
        """Translate an OSError into the matching `StoreError`."""
        try:
            yield
        except OSError as error:
            error_class: type[StoreError] = StoreUnreachableError
            if error.errno in _FULL:
                error_class = StoreFullError
            elif error.errno == errno.EROFS:
                error_class = StoreReadOnlyError
            elif error.errno in _REFUSED:
                error_class = StoreNotPermittedError
            elif error.errno in UNSUPPORTED:
                error_class = StoreUnsuitableError
            path = self._root.path / name
            raise error_class(
                store=self.location,
                what=error.strerror or type(error).__name__,
                evidence=[f"{path}: errno {error.errno} ({errno.errorcode.get(error.errno or 0, '?')})"],
            ) from error


def _new_buffer(size: int) -> memoryview:
    """Allocate memory for a read. For a small one, alignment saves less than the import of numpy costs."""
    return page_buffer(size).data if size >= 1 << 20 else memoryview(bytearray(size))


def _read(descriptor: int, offset: int, data: memoryview) -> Bytes:
    """Fill `data` with the bytes at `offset`, in one system call if the kernel allows, and return it."""
    filled = 0
    while filled < len(data):
        count = os.preadv(descriptor, [data[filled:]], offset + filled)
        if not count:
            raise OSError(errno.EIO, "the file shrank while it was read")
        filled += count
    return data
