"""Reaching the files below a repository's directory, without following others' links (`safe_open.py`)."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import TypeVar

from cw_snapshot.storage.backends.directory_retries import DirectoryRetries
from cw_snapshot.storage.backends.readers import Readers
from cw_snapshot.storage.backends.safe_open import descriptor_path, open_in
from cw_snapshot.storage.errors import StoreUnreachableError

_ABSENT = {errno.ENOENT, errno.ENOTDIR}
_FOLDER_FLAGS = os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC
UNSUPPORTED = {errno.ENOSYS, errno.EOPNOTSUPP}
_Result = TypeVar("_Result")


class DirectoryRoot:
    """A repository's directory. It is opened anew for each request, since descriptors may go stale.

    :param retries: learns from this object that the directory has answered.
    """

    def __init__(self, path: Path, retries: DirectoryRetries) -> None:
        self.path = path
        self._retries = retries

    def open(self, *, required: bool = False) -> int:
        """Open the repository's directory, and return its descriptor.

        A missing directory raises the plain OSError, which callers take to mean that an object is absent. But
        it raises `StoreUnreachableError` if it is `required`, or if it has been opened before: a directory
        that vanishes, as after an unmount, says nothing about its objects.
        """
        try:
            descriptor = os.open(self.path, _FOLDER_FLAGS)
        except OSError as error:
            must_exist = required or self._retries.answered
            if must_exist and error.errno in _ABSENT:
                what = "the directory does not exist"
                raise StoreUnreachableError(store=str(self.path), what=what) from error
            raise
        self._retries.answered = True
        return descriptor

    def require(self) -> None:
        os.close(self.open(required=True))

    @contextmanager
    def safe_path(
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
            descriptor = os.open(root, _FOLDER_FLAGS) if root else self.open()
            stack.callback(os.close, descriptor)
            for folder in folders:
                parent = descriptor_path(descriptor)
                if make and not os.path.lexists(parent / folder):
                    with suppress(FileExistsError):  # another thread or process was faster
                        (parent / folder).mkdir(mode=0o700)
                    fsync_directory(parent)
                elif sync:
                    fsync_directory(parent)
                descriptor = open_in(parent, folder, _FOLDER_FLAGS)
                stack.callback(os.close, descriptor)
                if readers:
                    readers.admit(descriptor)
            yield descriptor_path(descriptor) / file_name

    def if_present(self, name: str, action: Callable[[Path], _Result]) -> _Result | None:
        """Call `action` with the path of `name`. Return None if the file system says that it is not there."""
        try:
            with self.safe_path(name) as path:
                return action(path)
        except OSError as error:
            if error.errno in _ABSENT:
                return None
            raise

    def entries(self, prefix: str) -> Sequence[str]:
        return self.if_present(prefix, lambda folder: [entry.name for entry in os.scandir(folder)]) or ()


def fsync_directory(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno not in UNSUPPORTED | {errno.EINVAL}:  # fsync(2): it can't sync directories
            raise
    finally:
        os.close(descriptor)
