"""A repository in a directory, on a local or a shared file system.

Each object is a file, with the object's name as its path below the repository's directory. Files have mode
0600, and directories 0700, unless the owner lets others read (see `readers.py`). A file is written under a
hidden name in the same folder, fsynced, and renamed into place; then the folder is fsynced. A rename across
folders would take a lock that all of Lustre's clients share. A request that meets a passing fault is repeated
from the repository's path on, since open descriptors may be stale (see `directory_retries.py`).

Nothing is listed just to find what crashed writers left. Instead, a listing removes the old temporary files
that it comes across, and the old empty folders below `hints/`. Age is judged by the file system's clock,
which we learn only by writing, so a backend that has not written removes nothing. A prune lists all folders.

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
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from copy import copy
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import TypeVar

from cw_snapshot.storage.backends.backend import Backend, StoredObject, check_name, check_prefix
from cw_snapshot.storage.backends.directory_retries import PATIENCE, TRANSIENT, DirectoryRetries
from cw_snapshot.storage.backends.layout import HINTS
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
_TRIAL_FOLDER = ".tmp/"
"""The folder for trial writes. Older releases stage all their objects there."""
_STAGED_SUFFIX = ".cw-staged"
"""The suffix of a *staged* file: the temporary file that holds an object's data until it gets its name."""
_FULL = {errno.ENOSPC, errno.EDQUOT, errno.EFBIG}
_REFUSED = {errno.EACCES, errno.EPERM}
_ABSENT = {errno.ENOENT, errno.ENOTDIR}
_FOLDER_FLAGS = os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC
_LOCK = ".lock"
_UNSUPPORTED = {errno.ENOSYS, errno.EOPNOTSUPP}
_NO_LINKS = _UNSUPPORTED | {errno.EPERM, errno.EACCES, errno.EXDEV, errno.EMLINK, errno.EINVAL}
"""The errnos of link(2) that may mean that the file system has no hard links, so that we rename instead. The
man page documents EPERM, but FUSE servers may return anything.
"""
_LINK_TRIES = 7
"""After so many EIOs, within a second or two, a link(2) that has never worked counts as not supported."""


class StoreUnsuitableError(StoreError):
    """The file system of {store} can't hold a repository: {what}.

    Fix: use a file system that can rename files. If the directory is a mounted bucket, address it as
    `s3://BUCKET/PREFIX`.
    """

    code = "store-unsuitable"


@dataclass(slots=True)
class _FileSystemState:
    """What we have learned about the file system. All copies of one `DirectoryBackend` share it."""

    written_at: float | None = None
    """When we last wrote, by the file system's clock and not this machine's. None before the first write."""
    seen_staged: deque[str] = field(default_factory=lambda: deque(maxlen=1024))
    """Temporary files that listings came across before the first write."""
    has_links: bool = False
    """Whether link(2) has ever succeeded here."""
    failed_links: int = 0
    """The most EIOs that link(2) has given for one file."""


@dataclass(slots=True)
class _StagedFile:
    """How far the write of one object has come.

    A retry goes on with the same temporary file. Only that file's inode can tell whether an existing object
    is ours, since another writer's object may have the same bytes.
    """

    name: str
    """The temporary file's name, in the folder of the object."""
    tries: int = 0
    complete: bool = False
    """Whether the temporary file has all its data, and is fsynced."""
    failed_links: int = 0
    """How often link(2) has failed with EIO for this file."""
    maybe_renamed: bool = False
    """Whether `_link` has tried a rename in place of a link. It may have worked despite an error."""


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
        self._root = root
        self._stale_after = stale_after
        self._state = _FileSystemState()
        self._retries = DirectoryRetries(patience, answered=known_to_work)
        self._stopped: Callable[[], bool] = lambda: False
        if create:
            self._retry("", lambda: root.mkdir(mode=0o700, parents=True, exist_ok=True))

    @property
    def location(self) -> str:
        return str(self._root)

    def with_cancellation(self, stopped: Callable[[], bool]) -> DirectoryBackend:
        view = copy(self)
        view._stopped = stopped
        return view

    def put(self, name: str, data: Bytes) -> None:
        self._store(name, data, replace=True)

    def put_if_absent(self, name: str, data: Bytes) -> bool:
        return self._store(name, data, replace=False)

    def _store(self, name: str, data: Bytes, *, replace: bool) -> bool:
        """Write a temporary file, and give it the object's name. Return whether it got that name.

        A job that stores checkpoints may be restored in the middle of this call, after its earlier
        incarnation has renamed the temporary file. The restored job then finds the file missing, or without
        its first bytes, and writes it again.
        """
        check_name(name)
        staged = _StagedFile(_temporary_name())

        def store() -> bool:
            nonlocal staged
            with suppress(FileNotFoundError):
                return self._store_once(name, data, staged, replace=replace)
            staged = _StagedFile(_temporary_name())
            return self._store_once(name, data, staged, replace=replace)

        try:
            return self._retry(name, store)
        except BaseException:
            with suppress(OSError, StoreError), self._safe_path(name) as target:
                target.with_name(staged.name).unlink()
            raise

    def _store_once(self, name: str, data: Bytes, staged: _StagedFile, *, replace: bool) -> bool:
        """Make one try of `_store`. It continues from the progress in `staged`, and records its own there."""
        with ExitStack() as stack:
            # The root is opened once, so that we write into the same directory whose readers we look up.
            root_descriptor = self._open_root(required=True)
            stack.callback(os.close, root_descriptor)
            root = descriptor_path(root_descriptor)
            readers = readers_of(root)

            staged.tries += 1
            safe_path = self._safe_path(name, root, make=True, sync=staged.tries > 1, readers=readers)
            target = stack.enter_context(safe_path)
            temporary = target.with_name(staged.name)
            if not staged.complete:
                self._write_file(temporary, data, readers)
                staged.complete = True

            if replace:
                temporary.replace(target)
                _fsync_directory(target.parent)
                return True
            created = self._link(staged, target)
            _fsync_directory(target.parent)
            with suppress(OSError):
                temporary.unlink()
            return created

    def _write_file(self, path: Path, data: Bytes, readers: Readers | None) -> None:
        """Write and fsync a new file. After a failed fsync the kernel may have dropped the data, so nothing
        of an earlier try is kept.
        """
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
        try:
            descriptor = os.open(path, flags, 0o600)
        except FileExistsError:
            path.unlink()
            descriptor = os.open(path, flags, 0o600)
        try:
            if readers:
                readers.admit(descriptor)
            self._note_write(os.fstat(descriptor).st_mtime)
            _write(descriptor, data)
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
        # If this process is taken and restored while the file is open, the restore may put an empty file in
        # its place. So the size is checked after closing, and `_store` then writes the object again.
        if path.stat().st_size != memoryview(data).nbytes:
            path.unlink()
            raise FileNotFoundError(errno.ENOENT, "a part of a temporary file was lost")

    def _link(self, staged: _StagedFile, target: Path) -> bool:
        """Give a staged file the name `target` if that is free. Return whether it has the name now."""
        temporary = target.with_name(staged.name)
        # An earlier try's rename may have taken effect although it reported an error.
        if staged.maybe_renamed and not _lstat_if_present(temporary):
            target.lstat()  # if the server has lost both names, the object is written again
            return True
        try:
            os.link(temporary, target)
        except FileExistsError:
            # We, or a network file system, may repeat a call that had succeeded: then the link is ours.
            staged_status = temporary.stat()
            target_status = _lstat_if_present(target)
            if staged_status.st_nlink == 2:
                return True
            return target_status is not None and os.path.samestat(staged_status, target_status)
        except OSError as error:
            if error.errno == errno.EIO:
                staged.failed_links += 1
                self._state.failed_links = max(self._state.failed_links, staged.failed_links)
            if not self._lacks_links(error):
                raise
            return self._rename_if_free(staged, target)
        self._state.has_links = True
        return True

    def _rename_if_free(self, staged: _StagedFile, target: Path) -> bool:
        """Do as `_link` without hard links. A rename would replace an object, so look first, under a lock."""
        temporary = target.with_name(staged.name)
        with self._locked():
            if _lstat_if_present(target):
                return target.samefile(temporary)
            staged.maybe_renamed = True
            temporary.replace(target)
        return True

    def _lacks_links(self, error: OSError) -> bool:
        """Return whether this error of link(2) says that there are no hard links.

        EIO may mean that, or a passing fault, so EIOs are counted up to `_LINK_TRIES`. A wrong yes does harm:
        other writers whose links work take no lock, so our rename could replace their object.
        """
        if error.errno != errno.EIO:
            return error.errno in _NO_LINKS
        return not self._state.has_links and self._state.failed_links >= _LINK_TRIES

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
        self._retry(prefix, self._check_root)
        yield from self._walk(prefix)

    def head(self, name: str) -> int | None:
        check_name(name)
        status = self._retry(name, lambda: self._if_present(name, Path.stat))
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
            _fsync_directory(path.parent)

        self._retry(name, lambda: self._if_present(name, unlink))

    def clock(self) -> float | None:
        """Return the file system's current time, by touching the repository's directory and reading its
        modification time. On a file server that is the server's clock.
        """
        self._retry("", lambda: os.utime(self._root))
        now = self._retry("", self._root.stat).st_mtime
        self._note_write(now)
        return now

    def check_writable(self) -> None:
        self._retry("", self._try_writing)

    def _try_writing(self) -> None:
        self._check_root()
        with self._safe_path(_TRIAL_FOLDER + _temporary_name(), make=True) as path:
            try:
                descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
                try:
                    _write(descriptor, bytes(4096))
                finally:
                    os.close(descriptor)
                path.replace(path.with_suffix(".renamed"))
            finally:
                for leftover in (path, path.with_suffix(".renamed")):
                    with suppress(OSError):
                        leftover.unlink()

    @contextmanager
    def _locked(self) -> Iterator[None]:
        """Hold an flock on the repository's lock file, so that checking for an object and creating it are
        atomic on a file system without hard links. If it has no locks either, go on unlocked. The kernel
        releases the lock if this process dies.
        """
        flags = os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
        descriptor = os.open(self._root / _LOCK, flags, 0o600)
        try:
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX)
            except OSError as error:
                # A passing fault is raised, and so retried. Any other error, EIO too, means that there are no
                # locks. Going on is tolerable: only two `repo init` at once can collide.
                if error.errno in TRANSIENT - {errno.EIO}:
                    raise
            yield
        finally:
            os.close(descriptor)

    @contextmanager
    def _opened(self, name: str) -> Iterator[int]:
        check_name(name)
        flags = os.O_RDONLY | os.O_NONBLOCK
        descriptor = self._if_present(name, lambda path: open_in(path.parent, path.name, flags))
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
        for entry in self._retry(prefix, lambda: self._entries(prefix)):
            name = prefix + entry
            if entry.startswith("."):
                if entry.endswith(_STAGED_SUFFIX):
                    self._remove_if_stale(name)
                continue
            path = f"{self._root}/{name}"
            try:
                status: os.stat_result | None = os.lstat(path)
            except OSError:  # only now use the safe path with retries, which costs several times as much
                status = self._retry(name, partial(self._if_present, name, Path.lstat))
            if status is None:  # deleted since
                continue
            if stat.S_ISREG(status.st_mode):
                yield StoredObject(name, status.st_size, status.st_mtime)
            elif stat.S_ISDIR(status.st_mode):
                yield from self._walk(f"{name}/")
                # Remove an empty folder of hints only if it is old. A folder in use is also empty, while an
                # older release stages a file for it elsewhere.
                if name.startswith(HINTS) and self._is_stale(status):
                    with suppress(OSError, StoreError):
                        self._if_present(name, Path.rmdir)

    def _entries(self, prefix: str) -> Sequence[str]:
        return self._if_present(prefix, lambda folder: [entry.name for entry in os.scandir(folder)]) or ()

    def _if_present(self, name: str, action: Callable[[Path], _Result]) -> _Result | None:
        """Call `action` with the path of `name`. Return None if the file system says that it is not there."""
        try:
            with self._safe_path(name) as path:
                return action(path)
        except OSError as error:
            if error.errno in _ABSENT:
                return None
            raise

    def _check_root(self) -> None:
        os.close(self._open_root(required=True))

    def _open_root(self, *, required: bool = False) -> int:
        """Open the repository's directory, and return its descriptor.

        A missing directory raises the plain OSError, which callers take to mean that an object is absent. But
        it raises `StoreUnreachableError` if it is `required`, or if it has been opened before: a directory
        that vanishes, as after an unmount, says nothing about its objects.
        """
        try:
            descriptor = os.open(self._root, _FOLDER_FLAGS)
        except OSError as error:
            must_exist = required or self._retries.answered
            if must_exist and error.errno in _ABSENT:
                what = "the directory does not exist"
                raise StoreUnreachableError(store=self.location, what=what) from error
            raise
        self._retries.answered = True
        return descriptor

    @contextmanager
    def _safe_path(
        self,
        name: str,
        root: Path | None = None,
        *,
        make: bool = False,
        sync: bool = False,
        readers: Readers | None = None,
    ) -> Iterator[Path]:
        """Yield a path to the object `name` that leads through an open descriptor of its directory
        (/proc/self/fd/N/…), so that nobody can replace a directory on the way with a symbolic link meanwhile.

        :param root: the path through a descriptor of the repository's directory, if that is open already.
        :param make: create and fsync missing directories below the repository's own.
        :param sync: fsync existing ones too, since a try that failed may have made them.
        :param readers: who shall be able to read these directories. Existing ones are checked too: their
            maker may have been killed before it admitted anybody.
        """
        *folders, file_name = name.split("/")
        with ExitStack() as stack:
            descriptor = os.open(root, _FOLDER_FLAGS) if root else self._open_root()
            stack.callback(os.close, descriptor)
            for folder in folders:
                parent = descriptor_path(descriptor)
                if make and not os.path.lexists(parent / folder):
                    with suppress(FileExistsError):  # another thread or process was faster
                        (parent / folder).mkdir(mode=0o700)
                    _fsync_directory(parent)
                elif sync:
                    _fsync_directory(parent)
                descriptor = open_in(parent, folder, _FOLDER_FLAGS)
                stack.callback(os.close, descriptor)
                if readers:
                    readers.admit(descriptor)
            yield descriptor_path(descriptor) / file_name

    def _note_write(self, now: float) -> None:
        """Note the file system's time. The first time, do the cleanup that had to wait for it."""
        is_first_write = self._state.written_at is None
        self._state.written_at = now
        if is_first_write:
            for name in self._state.seen_staged.copy():
                self._remove_if_stale(name)
            with suppress(OSError, StoreError):
                for entry in self._entries(_TRIAL_FOLDER):
                    self._remove_if_stale(_TRIAL_FOLDER + entry)

    def _is_stale(self, status: os.stat_result) -> bool:
        now = self._state.written_at
        return now is not None and status.st_mtime < now - self._stale_after.total_seconds()

    def _remove_if_stale(self, name: str) -> None:
        if self._state.written_at is None:
            self._state.seen_staged.append(name)
            return
        with suppress(OSError, StoreError), self._safe_path(name) as path:  # cleanup must fail no request
            if self._is_stale(path.lstat()):
                path.unlink()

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
            elif error.errno in _UNSUPPORTED:
                error_class = StoreUnsuitableError
            path = self._root / name
            raise error_class(
                store=self.location,
                what=error.strerror or type(error).__name__,
                evidence=[f"{path}: errno {error.errno} ({errno.errorcode.get(error.errno or 0, '?')})"],
            ) from error


def _temporary_name() -> str:
    """Return a new name for a temporary file. It is hidden, so no release lists it as an object. A restore
    recognizes these files by their names (snapshot/files/kinds.py).
    """
    return f".{os.getpid()}-{secrets.token_hex(8)}{_STAGED_SUFFIX}"


def _lstat_if_present(path: Path) -> os.stat_result | None:
    """Return None only if there is no such file. `Path.exists` also hides errors, depending on the Python."""
    try:
        return path.lstat()
    except FileNotFoundError:
        return None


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
