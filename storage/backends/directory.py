"""A repository in a directory, on a local or a shared file system.

Each object is a file, with the object's name as its path below the repository's directory. Files have mode
0600, and directories 0700, unless the owner lets others read (see `readers.py`). A file is written under a
temporary name, fsynced, and renamed into place; then its directory is fsynced. Temporary files live in
`.tmp`, which is not a valid object name; those that a crash left behind are deleted when they are old.

`put_if_absent`, which must not replace a file, makes a hard link instead of renaming. Without hard links
(BeeGFS before 7.4, many FUSE file systems), it renames under a lock. Subdirectories are held open by
descriptor while they are used, so that nobody can swap one for a symbolic link (see `safe_open.py`).
"""

from __future__ import annotations

import errno
import fcntl
import os
import secrets
import stat
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import TypeVar

from cw_snapshot.storage.backends.backend import Backend, StoredObject, check_name, check_prefix
from cw_snapshot.storage.backends.readers import Readers, readers_of
from cw_snapshot.storage.backends.safe_open import descriptor_path, open_in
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
_TEMPORARY = ".tmp"
_FULL = {errno.ENOSPC, errno.EDQUOT, errno.EFBIG}
_REFUSED = {errno.EACCES, errno.EPERM}
_ABSENT = {errno.ENOENT, errno.ENOTDIR}
_FOLDER = os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC
_LOCK = ".lock"
_UNSUPPORTED = {errno.ENOSYS, errno.EOPNOTSUPP}
_NO_LINKS = _UNSUPPORTED | {errno.EPERM, errno.EACCES, errno.EXDEV, errno.EMLINK, errno.EINVAL, errno.EIO}
"""The errnos of link(2) that may mean that the file system has no hard links, so that we rename instead. The
man page documents EPERM, but FUSE servers may return anything. After a real fault, the rename fails too.
"""


class StoreUnsuitableError(StoreError):
    """The file system of {store} can't hold a repository: {what}.

    Fix: use a file system that can rename files. If the directory is a mounted bucket, address it as
    `s3://BUCKET/PREFIX`.
    """

    code = "store-unsuitable"


class DirectoryBackend(Backend):
    """Stores objects as files below a directory. :class:`Backend` states the contract."""

    def __init__(
        self, root: Path, *, create: bool = False, stale_after: timedelta = timedelta(days=1)
    ) -> None:
        """Open the store at `root`. With `create`, make the directory if it is missing.

        Without `create` nothing ever makes the root: if its file system is not mounted, writing
        fails instead of filling the mount point. Temporary files older than `stale_after` are
        removed before the first write; it must exceed the time one object takes to write.
        """
        self._root = root
        self._stale_after = stale_after
        self._sweep_once = threading.Lock()
        if create:
            with self._translating_errors(""):
                root.mkdir(mode=0o700, parents=True, exist_ok=True)

    @property
    def location(self) -> str:
        return str(self._root)

    def put(self, name: str, data: Bytes) -> None:
        self._store(name, data, Path.replace)

    def put_if_absent(self, name: str, data: Bytes) -> bool:
        return self._store(name, data, self._link)

    def _store(self, name: str, data: Bytes, place: Callable[[Path, Path], _Result]) -> _Result:
        """Write a temporary file, and let `place` give it the object's name.

        A job that stores checkpoints may be restored in the middle of this, after its earlier incarnation has
        renamed the file. It then finds the file gone, or a new one without the start, and writes it again.
        """
        with self._translating_errors(name):
            with suppress(FileNotFoundError), self._staged_file(name, data) as (temporary, target):
                return place(temporary, target)
            with self._staged_file(name, data) as (temporary, target):
                return place(temporary, target)

    def _link(self, temporary: Path, target: Path) -> bool:
        try:
            os.link(temporary, target)
        except FileExistsError:
            # A network file system may repeat a call that had succeeded: then the link is ours.
            return temporary.stat().st_nlink == 2
        except OSError as error:
            if error.errno not in _NO_LINKS:
                raise
            with self._locked():
                if target.exists():
                    return target.samefile(temporary)
                temporary.replace(target)
        return True

    def get_range(self, name: str, offset: int = 0, length: int | None = None) -> Bytes:
        return self._get(name, offset, length, None)

    def get_range_into(self, name: str, offset: int, buffer: memoryview) -> Bytes:
        return self._get(name, offset, len(buffer), buffer)

    @property
    def read_size(self) -> int:
        """With less, opening the file safely and deriving its key hold the GIL for over 0.1 s per GB."""
        return 16 << 20

    def _get(self, name: str, offset: int, length: int | None, buffer: memoryview | None) -> Bytes:
        with self._translating_errors(name), self._opened(name) as descriptor:
            size = os.fstat(descriptor).st_size
            end = size if length is None else offset + length
            if not 0 <= offset <= end <= size:
                raise ObjectTooShortError(name=name, store=self.location, end=max(offset, end))
            try:
                return _read(descriptor, offset, page_buffer(end - offset).data if buffer is None else buffer)
            except OSError as error:
                if error.errno != errno.EIO:
                    raise
                # A bad sector, most likely: the rest of the store is fine.
                raise ObjectUnreadableError(name=name, store=self.location, what=error.strerror) from error

    def list(self, prefix: str) -> Iterator[StoredObject]:
        check_prefix(prefix)
        with self._translating_errors(prefix):
            self._check_root()
            yield from self._walk(prefix)

    def head(self, name: str) -> int | None:
        check_name(name)
        with self._translating_errors(name):
            try:
                with self._safe_path(name) as path:
                    status = path.stat()
            except OSError as error:
                if error.errno in _ABSENT:
                    return None
                raise
            return status.st_size if stat.S_ISREG(status.st_mode) else None

    def delete(self, name: str) -> None:
        check_name(name)
        with self._translating_errors(name):
            try:
                with self._safe_path(name) as path:
                    path.unlink()
                    _fsync_directory(path.parent)
            except OSError as error:
                if error.errno not in _ABSENT:
                    raise

    def clock(self) -> float | None:
        """Return the file system's current time, by touching the repository's directory and reading its
        modification time. On a file server that is the server's clock.
        """
        with self._translating_errors(""):
            os.utime(self._root)
            return self._root.stat().st_mtime

    def check_writable(self) -> None:
        with self._translating_errors(""), self._temporary_file() as (temporary, descriptor):
            try:
                _write(descriptor, bytes(4096))
            finally:
                os.close(descriptor)
            renamed = temporary.replace(temporary.with_suffix(".renamed"))
            with suppress(OSError):
                renamed.unlink()

    @contextmanager
    def _temporary_file(self, root: Path | None = None) -> Iterator[tuple[Path, int]]:
        """Create a temporary file, and yield its path and descriptor. The caller closes the descriptor; the
        file is unlinked on exit.
        """
        self._check_root()
        # A restore knows these files by their names (snapshot/files/kinds.py).
        name = f"{_TEMPORARY}/{os.getpid()}-{secrets.token_hex(8)}.cw-staged"
        with self._safe_path(name, root, make=True) as path:
            try:
                yield path, os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
            finally:
                with suppress(OSError):
                    path.unlink()

    @contextmanager
    def _staged_file(self, name: str, data: Bytes) -> Iterator[tuple[Path, Path]]:
        """Write and fsync `data` to a temporary file. Yield its path and the path of the object `name`, so
        that the caller can rename or link the one to the other. On exit, remove the temporary name and fsync
        the object's directory.
        """
        check_name(name)
        self._check_root()
        with ExitStack() as opened:
            # Opened once, so that the file goes into the directory whose readers it admits.
            folder = os.open(self._root, _FOLDER)
            opened.callback(os.close, folder)
            root = descriptor_path(folder)
            readers = readers_of(root)
            target = opened.enter_context(self._safe_path(name, root, make=True, readers=readers))
            with self._temporary_file(root) as (temporary, descriptor):
                try:
                    if readers:
                        readers.admit(descriptor)
                    if self._sweep_once.acquire(blocking=False):  # never released: once is enough
                        self._remove_stale(temporary.parent, os.fstat(descriptor).st_mtime)
                    _write(descriptor, data)
                    os.fsync(descriptor)
                finally:
                    os.close(descriptor)
                # After closing: until then, a restore may put an empty file in its place.
                if temporary.stat().st_size != memoryview(data).nbytes:
                    raise FileNotFoundError(errno.ENOENT, "a part of a temporary file was lost")
                yield temporary, target
            _fsync_directory(target.parent)

    @contextmanager
    def _locked(self) -> Iterator[None]:
        """Hold an flock on the repository's lock file, so that checking for an object and creating it are
        atomic on a file system without hard links. If it has no locks either, go on unlocked. The kernel
        releases the lock if this process dies.
        """
        flags = os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
        descriptor = os.open(self._root / _LOCK, flags, 0o600)
        try:
            with suppress(OSError):  # no locks either: only two `repo init` at once can collide
                fcntl.flock(descriptor, fcntl.LOCK_EX)
            yield
        finally:
            os.close(descriptor)

    @contextmanager
    def _opened(self, name: str) -> Iterator[int]:
        check_name(name)
        try:
            with self._safe_path(name) as path:
                descriptor = open_in(path.parent, path.name, os.O_RDONLY | os.O_NONBLOCK)
        except OSError as error:
            if error.errno in _ABSENT:
                raise ObjectMissingError(name=name, store=self.location) from error
            raise
        try:
            if stat.S_ISFIFO(os.fstat(descriptor).st_mode):
                raise ObjectUnreadableError(name=name, store=self.location, what="it is a FIFO")
            yield descriptor
        finally:
            os.close(descriptor)

    def _walk(self, prefix: str) -> Iterator[StoredObject]:
        try:
            with self._safe_path(prefix):  # refuses links; what acts on an entry checks again
                entries = list(os.scandir(self._root / prefix))
        except OSError as error:
            if error.errno in _ABSENT:
                return
            raise
        for entry in entries:
            if entry.name.startswith("."):
                continue
            if entry.is_dir(follow_symlinks=False):
                yield from self._walk(f"{prefix}{entry.name}/")
                continue
            try:
                status = entry.stat(follow_symlinks=False)
            except FileNotFoundError:  # deleted since
                continue
            if stat.S_ISREG(status.st_mode):
                yield StoredObject(prefix + entry.name, status.st_size, status.st_mtime)

    def _check_root(self) -> None:
        if not self._root.is_dir():
            raise StoreUnreachableError(store=self.location, what="the directory does not exist")

    @contextmanager
    def _safe_path(
        self, name: str, root: Path | None = None, *, make: bool = False, readers: Readers | None = None
    ) -> Iterator[Path]:
        """Yield a path to the object `name` that leads through an open descriptor of its directory
        (/proc/self/fd/N/…), so that nobody can replace a directory on the way with a symbolic link meanwhile.

        :param root: the path through a descriptor of the repository's directory, if that is open already.
        :param make: create and fsync missing directories below the repository's own.
        :param readers: who shall be able to read these directories. Existing ones are checked too: their
            maker may have been killed before it admitted anybody.
        """
        *folders, last = name.split("/")
        with ExitStack() as opened:
            descriptor = os.open(root or self._root, _FOLDER)
            opened.callback(os.close, descriptor)
            for folder in folders:
                parent = descriptor_path(descriptor)
                if make and not os.path.lexists(parent / folder):
                    with suppress(FileExistsError):  # another thread or process was faster
                        (parent / folder).mkdir(mode=0o700)
                    _fsync_directory(parent)
                descriptor = open_in(parent, folder, _FOLDER)
                opened.callback(os.close, descriptor)
                if readers:
                    readers.admit(descriptor)
            yield descriptor_path(descriptor) / last

    def _remove_stale(self, folder: Path, now: float) -> None:
        """Remove the old temporary files that crashed writers left in `folder`. `now` is the current time by
        the file system's clock, which may differ from this machine's.
        """
        limit = now - self._stale_after.total_seconds()
        with suppress(OSError):  # cleanup must not fail a write
            for entry in os.scandir(folder):
                if entry.stat(follow_symlinks=False).st_mtime < limit:
                    Path(entry.path).unlink(missing_ok=True)

    @contextmanager
    def _translating_errors(self, name: str) -> Iterator[None]:
        """Translate an OSError into the matching `StoreError`."""
        try:
            yield
        except OSError as error:
            kind: type[StoreError] = StoreUnreachableError
            if error.errno in _FULL:
                kind = StoreFullError
            elif error.errno == errno.EROFS:
                kind = StoreReadOnlyError
            elif error.errno in _REFUSED:
                kind = StoreNotPermittedError
            elif error.errno in _UNSUPPORTED:
                kind = StoreUnsuitableError
            path = self._root / name
            raise kind(
                store=self.location,
                what=error.strerror or type(error).__name__,
                evidence=[f"{path}: errno {error.errno} ({errno.errorcode.get(error.errno or 0, '?')})"],
            ) from error


def _read(descriptor: int, offset: int, data: memoryview) -> Bytes:
    """Fill `data` with the bytes at `offset`, in one system call if the kernel allows, and return it."""
    done = 0
    while done < len(data):
        count = os.preadv(descriptor, [data[done:]], offset + done)
        if not count:
            raise OSError(errno.EIO, "the file shrank while it was read")
        done += count
    return data


def _write(descriptor: int, data: Bytes) -> None:
    rest = memoryview(data).cast("B")
    while rest:
        rest = rest[os.write(descriptor, rest) :]


def _fsync_directory(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno not in _UNSUPPORTED | {errno.EINVAL}:  # fsync(2): it can't sync directories
            raise
    finally:
        os.close(descriptor)
