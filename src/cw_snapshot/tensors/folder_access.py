"""Who may write and read a replica's folder.

Such a folder is typically below /dev/shm, where any user can create it first. That user could then read or
exchange the weights, and lead root to other files by a link (P8).
"""

from __future__ import annotations

import grp
import os
import stat
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

from cw_snapshot.errors import UsageError
from cw_snapshot.storage.backends.safe_open import StoreLinkError, descriptor_path, open_in
from cw_snapshot.tensors.errors import WeightsFolderError

EVERYBODY = "all"
_FOLDER_FLAGS = os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC


@dataclass(frozen=True)
class FolderReaders:
    """Who may read the weights besides their owner. By default nobody: the repository may be encrypted."""

    file_mode: int = 0o600
    gid: int | None = None

    @classmethod
    def named(cls, readers: str | int | None) -> FolderReaders:
        """Return the readers for a group's name or number, for "all", or for None."""
        if readers is None:
            return cls()
        if readers == EVERYBODY:
            return cls(0o644)
        text = str(readers)
        try:
            is_number = text.isascii() and text.isdigit()
            gid = int(text) if is_number else grp.getgrnam(text).gr_gid
            return cls(0o640, gid)
        except (KeyError, ValueError):
            raise UsageError(
                what=f"readers is {readers!r}: give a group's name or number, or {EVERYBODY}"
            ) from None

    @property
    def private(self) -> bool:
        return self == FolderReaders()

    def admit(self, descriptor: int) -> None:
        """Give an open file or folder the group and the mode for these readers."""
        path = descriptor_path(descriptor)
        if self.gid is not None:
            os.chown(path, -1, self.gid)
        mode = self.file_mode
        if path.is_dir():
            # Whoever may read a folder may also enter it: add an x bit for each r bit.
            mode |= (mode & 0o444) >> 2
        path.chmod(mode)


def open_own_folder(path: Path, *, create: bool) -> int:
    """Return a descriptor of a folder that no other user controls. A new one is private.

    :raises WeightsFolderError: another user owns it; or we are root, and another user can write to it or
        may have made a link on the way.
    """
    # Walk down by descriptors, so that a folder that has been passed can't be swapped by its name.
    # The stack closes each of them once, even if a signal's exception comes right after a close.
    with ExitStack() as descriptors:
        folder = os.open(path.anchor, _FOLDER_FLAGS)
        descriptors.callback(os.close, folder)
        for depth, name in enumerate(path.parts[1:], 2):
            parent = descriptor_path(folder)
            if create and not os.path.lexists(parent / name):
                with suppress(FileExistsError):
                    _make_folder(parent, name, 0o700 if depth == len(path.parts) else 0o755)
            folder = _open_folder_in(parent, name, path)
            descriptors.callback(os.close, folder)
        _refuse_other_users(os.fstat(folder), path)
        return os.dup(folder)


def _make_folder(parent: Path, name: str, mode: int) -> None:
    """Make a folder with exactly this mode: a strict umask must not keep the named readers from passing."""
    (parent / name).mkdir(mode)
    descriptor = os.open(parent / name, _FOLDER_FLAGS | os.O_NOFOLLOW)
    try:
        # Whoever can write to the parent may have swapped the new folder. Change only an empty one of ours.
        if not os.listdir(descriptor_path(descriptor)) and os.fstat(descriptor).st_uid == os.geteuid():
            descriptor_path(descriptor).chmod(mode)
    finally:
        os.close(descriptor)


def _open_folder_in(parent: Path, name: str, path: Path) -> int:
    if os.geteuid() != 0:  # the kernel lets a link lead us only where we may go anyway
        return os.open(parent / name, _FOLDER_FLAGS)
    try:
        return open_in(parent, name, _FOLDER_FLAGS)
    except StoreLinkError as error:
        what = f"{error.fields['path']} is a link that another user may have made"
        raise WeightsFolderError(folder=path, what=what, fix="give the folder's real path") from None


def _refuse_other_users(status: os.stat_result, path: Path) -> None:
    fix = "give a folder that does not exist yet, for example a subfolder of this folder"
    if status.st_uid not in (0, os.geteuid()):
        raise WeightsFolderError(folder=path, what=f"it belongs to uid {status.st_uid}", fix=fix)
    if os.geteuid() == 0 and status.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
        raise WeightsFolderError(folder=path, what="other users than root can write to it", fix=fix)
