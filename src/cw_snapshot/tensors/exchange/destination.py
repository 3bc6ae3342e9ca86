"""Where an export is written: in a hidden, private folder beside its target, until it is whole."""

from __future__ import annotations

import errno
import fcntl
import logging
import os
import re
import secrets
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from cw_snapshot.storage.backends.safe_open import descriptor_path
from cw_snapshot.tensors.exchange.errors import ExportRefusedError
from cw_snapshot.tensors.folder_access import FolderReaders

_UNFINISHED = re.compile(r"\.(.+)\.unfinished-[0-9a-f]{8}", re.DOTALL)
_NAME_CHARACTERS = 50
"""How much of the target's name the hidden folder's name repeats."""
_LOCK = "lock"
"""A running export holds an flock on this file of its hidden folder."""
_EXPORT = "export"
_log = logging.getLogger(__name__)


def refuse_existing(target: Path) -> None:
    if os.path.lexists(target):
        raise ExportRefusedError(what=f"{target} exists", fix="give a path that does not exist yet")


@contextmanager
def appearing(target: Path, nbytes: int, readers: FolderReaders) -> Iterator[Path]:
    """Yield a path to create. When the block has ended, make that durable and rename it to `target`."""
    _clear_leftovers(target)
    free_bytes = shutil.disk_usage(target.parent).free
    if free_bytes < nbytes:
        needed_mib = -(-nbytes >> 20)  # rounded up
        raise ExportRefusedError(
            what=f"it needs {needed_mib} MiB, and {target.parent} has {free_bytes >> 20} MiB free",
            fix="free some space, or give a path on another file system",
        )

    hidden_folder = target.with_name(f".{target.name[:_NAME_CHARACTERS]}.unfinished-{secrets.token_hex(4)}")
    hidden_folder.mkdir(0o700)
    with ExitStack() as cleanup:
        cleanup.callback(_remove_if_empty, hidden_folder)
        folder, lock = cleanup.enter_context(_open_hidden_folder(hidden_folder, os.O_CREAT | os.O_EXCL))
        # Another user may have swapped the folder since the mkdir. Its owner is compared with that of the
        # file that we have just created, because a file server may map our uid to another.
        if folder.stat().st_uid != os.fstat(lock).st_uid:
            raise ExportRefusedError(
                what=f"another user has replaced {hidden_folder}",
                fix="export into a folder that only you can write",
            )
        cleanup.callback(_discard_contents, folder)
        with suppress(
            OSError
        ):  # without locks, a later export warns of our leftovers and does not remove them
            fcntl.flock(lock, fcntl.LOCK_EX)
        _admit(lock, readers)  # so that a wrong group is refused before the work
        unfinished = folder / _EXPORT
        yield unfinished

        files = list(unfinished.iterdir()) if unfinished.is_dir() else []
        for path in [*files, unfinished]:
            _sync(path, readers)
        _rename(unfinished, target)
        _sync(target.parent)


@contextmanager
def _open_hidden_folder(hidden_folder: Path, flags: int = 0) -> Iterator[tuple[Path, int]]:
    """Yield a path to a hidden folder that nobody can redirect, and a descriptor of its lock file."""
    with ExitStack() as cleanup:
        descriptor = os.open(hidden_folder, os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW)
        cleanup.callback(os.close, descriptor)
        folder = descriptor_path(descriptor)
        lock = os.open(folder / _LOCK, flags | os.O_RDWR | os.O_NOFOLLOW | os.O_NONBLOCK, 0o600)
        cleanup.callback(os.close, lock)
        yield folder, lock


def _clear_leftovers(target: Path) -> None:
    """Remove what this user's killed exports to `target` have left, and warn of other leftovers.

    The others may still be in use: on some file systems the lock of an export on another machine can't be
    seen, and older releases hold no lock.
    """
    for hidden_folder in target.parent.glob(".*.unfinished-*"):
        match = _UNFINISHED.fullmatch(hidden_folder.name)
        if not match:
            continue
        same_target = match[1] == target.name[:_NAME_CHARACTERS]
        with suppress(OSError), _open_hidden_folder(hidden_folder) as (folder, lock):
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                continue  # that export still runs
            if same_target and folder.stat().st_uid == os.geteuid():
                _discard_contents(folder)
        if same_target:
            _remove_if_empty(hidden_folder)
        if os.path.lexists(hidden_folder):
            _log.warning(
                "%a is an unfinished export. Delete it, unless that export still runs.", str(hidden_folder)
            )


def _discard_contents(folder: Path) -> None:
    discarded = folder / "discarded"
    # Renamed first, so that an export that still runs fails, and does not publish a part.
    with suppress(OSError):
        (folder / _EXPORT).rename(discarded)
    shutil.rmtree(discarded, ignore_errors=True)
    with suppress(OSError):
        discarded.unlink(missing_ok=True)
        (folder / _LOCK).unlink()


def _remove_if_empty(hidden_folder: Path) -> None:
    with suppress(OSError):
        hidden_folder.rmdir()


def _rename(unfinished: Path, target: Path) -> None:
    """Never replace data: `link` fails if the name is taken, and a folder replaces only an empty folder."""
    refuse_existing(target)
    if not unfinished.is_dir():
        try:
            os.link(unfinished, target)
        except OSError as error:
            lacks_hard_links = error.errno in (errno.EPERM, errno.EOPNOTSUPP, errno.ENOSYS, errno.EXDEV)
            if not lacks_hard_links:
                raise
        else:
            return
    unfinished.rename(target)


def _admit(descriptor: int, readers: FolderReaders) -> None:
    if readers.private:  # files are created private, and some file systems refuse chmod
        return
    try:
        readers.admit(descriptor)
    except PermissionError as error:
        raise ExportRefusedError(
            what=f"its readers can't be admitted ({error.strerror})",
            fix="give --readers a group that you are in",
        ) from error


def _sync(path: Path, readers: FolderReaders | None = None) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        if readers:
            _admit(descriptor, readers)
        try:
            os.fsync(descriptor)
        except OSError as error:
            if error.errno != errno.EINVAL:  # some file systems can't sync a folder
                raise
    finally:
        os.close(descriptor)
