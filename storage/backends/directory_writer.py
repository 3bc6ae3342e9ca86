"""Writing an object to a directory, atomically and durably.

A file is written under a hidden name in the object's folder, fsynced, and renamed into place; then the folder
is fsynced. A rename across folders would take a lock that all of Lustre's clients share.

A write that must not replace a file makes a hard link instead. Without hard links (BeeGFS before 7.4, many
FUSE file systems), it renames under a lock.
"""

from __future__ import annotations

import errno
import fcntl
import os
import secrets
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from cw_snapshot.storage.backends.backend import check_name
from cw_snapshot.storage.backends.directory_leftovers import STAGED_SUFFIX, TRIAL_FOLDER, LeftoverRemover
from cw_snapshot.storage.backends.directory_retries import TRANSIENT
from cw_snapshot.storage.backends.directory_root import UNSUPPORTED, DirectoryRoot, fsync_directory
from cw_snapshot.storage.backends.readers import Readers, readers_of
from cw_snapshot.storage.backends.safe_open import descriptor_path
from cw_snapshot.storage.errors import StoreError
from cw_snapshot.storage.pages import Bytes

_Retry = Callable[[str, Callable[[], bool]], bool]
"""Repeats a request about the named object while it meets faults that may pass."""
_LOCK = ".lock"
_NO_LINKS = UNSUPPORTED | {errno.EPERM, errno.EACCES, errno.EXDEV, errno.EMLINK, errno.EINVAL}
"""The errnos of link(2) that may mean that the file system has no hard links, so that we rename instead. The
man page documents EPERM, but FUSE servers may return anything.
"""
_LINK_TRIES = 7
"""After so many EIOs, within a second or two, a link(2) that has never worked counts as not supported."""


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


class DirectoryWriter:
    """Writes objects as files, and learns whether the file system has hard links. Thread-safe."""

    def __init__(self, root: DirectoryRoot, leftovers: LeftoverRemover) -> None:
        self._root = root
        self._leftovers = leftovers
        self._has_links = False
        """Whether link(2) has ever succeeded here."""
        self._most_failed_links = 0
        """The most EIOs that link(2) has given for one file."""

    def store(self, name: str, data: Bytes, retry: _Retry, *, replace: bool) -> bool:
        """Write a temporary file, and give it the object's name. Return whether it got that name.

        A job that stores checkpoints may be restored in the middle of this call, after its earlier
        incarnation has renamed the temporary file. The restored job then finds the file missing, or without
        its first bytes, and writes it again.
        """
        check_name(name)
        staged = _StagedFile(_temporary_name())

        def try_once() -> bool:
            nonlocal staged
            with suppress(FileNotFoundError):
                return self._store_once(name, data, staged, replace=replace)
            staged = _StagedFile(_temporary_name())
            return self._store_once(name, data, staged, replace=replace)

        try:
            return retry(name, try_once)
        except BaseException:
            with suppress(OSError, StoreError), self._root.safe_path(name) as target:
                target.with_name(staged.name).unlink()
            raise

    def try_writing(self) -> None:
        """Create, rename and remove a small file."""
        self._root.require()
        with self._root.safe_path(TRIAL_FOLDER + _temporary_name(), make=True) as path:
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

    def _store_once(self, name: str, data: Bytes, staged: _StagedFile, *, replace: bool) -> bool:
        """Make one try of `store`. It continues from the progress in `staged`, and records its own there."""
        with ExitStack() as stack:
            # The root is opened once, so that we write into the same directory whose readers we look up.
            root_descriptor = self._root.open(required=True)
            stack.callback(os.close, root_descriptor)
            root = descriptor_path(root_descriptor)
            readers = readers_of(root)

            staged.tries += 1
            safe_path = self._root.safe_path(name, root, make=True, sync=staged.tries > 1, readers=readers)
            target = stack.enter_context(safe_path)
            temporary = target.with_name(staged.name)
            if not staged.complete:
                self._write_file(temporary, data, readers)
                staged.complete = True

            if replace:
                temporary.replace(target)
                fsync_directory(target.parent)
                return True
            created = self._link(staged, target)
            fsync_directory(target.parent)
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
            self._leftovers.note_write(os.fstat(descriptor).st_mtime)
            _write(descriptor, data)
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
        # If this process is taken and restored while the file is open, the restore may put an empty file in
        # its place. So the size is checked after closing, and `store` then writes the object again.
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
                self._most_failed_links = max(self._most_failed_links, staged.failed_links)
            if not self._lacks_links(error):
                raise
            return self._rename_if_free(staged, target)
        self._has_links = True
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
        return not self._has_links and self._most_failed_links >= _LINK_TRIES

    @contextmanager
    def _locked(self) -> Iterator[None]:
        """Hold an flock on the repository's lock file, so that checking for an object and creating it are
        atomic on a file system without hard links. The kernel releases the lock if this process dies.

        If there are no locks either, go on unlocked. Two machines could then both create one object. That
        affects only `config`, because snapshot ids are random.
        """
        flags = os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
        descriptor = os.open(self._root.path / _LOCK, flags, 0o600)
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


def _temporary_name() -> str:
    """Return a new name for a temporary file. It is hidden, so no release lists it as an object. A restore
    recognizes these files by their names (snapshot/files/kinds.py).
    """
    return f".{os.getpid()}-{secrets.token_hex(8)}{STAGED_SUFFIX}"


def _lstat_if_present(path: Path) -> os.stat_result | None:
    """Return None only if there is no such file. `Path.exists` also hides errors, depending on the Python."""
    try:
        return path.lstat()
    except FileNotFoundError:
        return None


def _write(descriptor: int, data: Bytes) -> None:
    rest = memoryview(data).cast("B")
    while rest:
        rest = rest[os.write(descriptor, rest) :]
