"""Work folders of takes and restores: on a tmpfs, private, locked by the process that uses them.

The lock dies with its holder, so we can recognize a folder left by any dead process.

Anybody can create names in /dev/shm, so a folder counts only if we own it and nobody else can write it. Work
folders live in a private base folder there, which is never removed. The sticky bit keeps others from renaming
it, so paths below a checked base folder are safe to use.

A work folder holds one operation's temporary files. Among them is the *guard file*, whose lines tell the
operation's guard what to undo (docs/internals/guard.md). Two lines matter here: `guard PID STARTTIME` names
the guard, and `seen-from INODE` the pid namespace in which the file's pids are valid.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import stat
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.kernel import procfs

PARENT = Path("/dev/shm")
"""The folder below which takes and restores keep their temporary files. It is a tmpfs on every Linux, which
matters because criu's images are written during the pause.
"""
_PREFIX = "cw-snapshot."
_OTHERS_WRITE = stat.S_IWGRP | stat.S_IWOTH
_OTHERS_ANY = stat.S_IRWXG | stat.S_IRWXO

GUARD_FILE = "guard"
"""The name of the file, in the work folder of a take or restore, that tells the guard what it would have
to undo. If the file is missing, the operation has ended.
"""


class UnsafeTmpfsError(CwError):
    """Other users could replace cw-snapshot's work folders: {why}.

    Fix: `chown root /dev/shm && chmod 1777 /dev/shm`.
    """

    code = "unsafe-tmpfs"
    exit_code = ExitCode.REFUSED


def why_unsafe() -> str | None:
    """Return why other users could rename our folders in /dev/shm (inode(7), the sticky bit); None if they
    can't.
    """
    folder_stat = PARENT.stat()
    if folder_stat.st_uid not in (0, os.geteuid()):
        return f"{PARENT} belongs to uid {folder_stat.st_uid}"
    if folder_stat.st_mode & _OTHERS_WRITE and not folder_stat.st_mode & stat.S_ISVTX:
        return f"{PARENT} has mode {stat.S_IMODE(folder_stat.st_mode):o}, without the sticky bit"
    return None


def _open_ours(path: Path, forbidden: int = _OTHERS_WRITE) -> int | None:
    """Return a descriptor of a folder that we own and that has none of the `forbidden` mode bits;
    else None.
    """
    try:
        fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
    except (FileNotFoundError, NotADirectoryError, PermissionError):
        return None
    folder_stat = os.fstat(fd)
    if folder_stat.st_uid == os.geteuid() and not folder_stat.st_mode & forbidden:
        return fd
    os.close(fd)
    return None


def _ours_in(folder: Path, prefix: str, forbidden: int = _OTHERS_WRITE) -> list[Path]:
    our_folders = []
    for path in sorted(folder.glob(f"{prefix}*")):
        with suppress(OSError):  # a stranger's entry may be a dead FUSE mount
            fd = _open_ours(path, forbidden)
            if fd is not None:
                os.close(fd)
                our_folders.append(path)
    return our_folders


def _base_folder_name() -> str:
    return f"cw-snapshot-{os.geteuid()}"


def _base_folders() -> list[Path]:
    """Return our private folders in /dev/shm that hold the work folders of operations; usually just one.
    Commands that find the usual name taken at the same moment each create their own.
    """
    return _ours_in(PARENT, _base_folder_name(), _OTHERS_ANY)


def private_base_folder() -> Path:
    """Return our private folder in /dev/shm in which each take or restore creates its work folder;
    create it if needed. If another user has taken its usual name, it gets a random one.

    :raises UnsafeTmpfsError: other users could rename our folders in /dev/shm.
    """
    why = why_unsafe()
    if why:
        raise UnsafeTmpfsError(why=why)
    base_folders = _base_folders()
    if not base_folders:
        with suppress(FileExistsError):
            (PARENT / _base_folder_name()).mkdir(mode=0o700)
        base_folders = _base_folders()
    return (
        base_folders[0]
        if base_folders
        else Path(tempfile.mkdtemp(prefix=f"{_base_folder_name()}-", dir=PARENT))
    )


def work_folder_of(name: str) -> Path:
    """Return the path of an operation's work folder, which exists while the operation runs."""
    name = f"{_PREFIX}{name}"
    for path in work_folders():
        if path.name == name:
            return path
    return private_base_folder() / name


class WorkFolder:
    """Creates and locks the private (0700) work folder of one take or restore."""

    def __init__(self, name: str) -> None:
        self.path = private_base_folder() / f"{_PREFIX}{name}"
        fd = None
        while fd is None:  # until it is locked it looks abandoned, and another operation may remove it
            self.path.mkdir(mode=0o700)
            fd = _lock(self.path, fcntl.LOCK_EX)
        self._fd = fd

    def remove(self) -> None:
        remove_folder(self.path)
        os.close(self._fd)


def _lock(path: Path, how: int) -> int | None:
    """Return a descriptor that holds the lock of a work folder; None if the folder is gone or not ours.

    :param how: flags for flock.
    :raises BlockingIOError: somebody else holds it, and `how` is non-blocking.
    """
    fd = _open_ours(path)
    if fd is None:
        return None
    try:
        fcntl.flock(fd, how)
    except BaseException:
        os.close(fd)
        raise
    if os.fstat(fd).st_nlink:
        return fd
    os.close(fd)  # the previous lock holder removed it
    return None


def read_guard_file(path: Path) -> list[str]:
    """Return the lines that an operation has recorded for its guard (docs/internals/guard.md); none once it
    has finished.
    """
    try:
        fd = _open_ours(path)
        if fd is None:
            return []
        try:
            with os.fdopen(os.open(GUARD_FILE, os.O_RDONLY | os.O_CLOEXEC, dir_fd=fd)) as file:
                text = file.read()
        finally:
            os.close(fd)
    except OSError:
        return []
    # A last line without a newline is incomplete.
    return text.rpartition("\n")[0].splitlines()


def in_other_pid_namespace(path: Path) -> bool:
    """Return whether the take or restore that owns this work folder ran in another pid namespace, in a
    container that shares our /dev/shm. The pids that it recorded then mean nothing here, so we can't repair
    its job.
    """
    lines = [line for line in read_guard_file(path) if line.startswith("seen-from ")]
    return bool(lines) and lines[-1] != f"seen-from {procfs.own_pid_namespace()}"


def remove_folder(path: Path) -> None:
    """Remove an operation's work folder. The file that the guard reads goes last, so that the guard
    still finishes the cleanup if we die midway.
    """
    entries = path.iterdir() if path.is_dir() else []  # a guard that has acted has removed the folder
    for entry in entries:
        if entry.is_dir() and not entry.is_symlink():
            shutil.rmtree(entry, ignore_errors=True)
        elif entry.name != GUARD_FILE:
            entry.unlink(missing_ok=True)
    (path / GUARD_FILE).unlink(missing_ok=True)
    shutil.rmtree(path, ignore_errors=True)


def abandoned_folders() -> list[Path]:
    """Return the work folders in /dev/shm of takes and restores whose process and guard have
    both died.
    """
    return [path for path in work_folders() if not _in_use(path)]


def folders_in_use() -> list[Path]:
    """Return the work folders of takes and restores that are running."""
    return [path for path in work_folders() if _in_use(path)]


def work_folders() -> list[Path]:
    """Return the work folders of all operations on this node, including dead ones."""
    if why_unsafe():
        return []
    return [path for folder in _base_folders() for path in _ours_in(folder, _PREFIX)]


def _in_use(path: Path) -> bool:
    with lock_if_abandoned(path) as is_abandoned:
        return not is_abandoned


@contextmanager
def lock_if_abandoned(path: Path) -> Iterator[bool]:
    """Yield whether the take or restore that owns this work folder and its guard have both died. If so,
    the folder is locked during the `with` block, so that the caller alone cleans it up.
    """
    try:
        fd = _lock(path, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        fd = None
    try:
        is_abandoned = fd is not None and not in_other_pid_namespace(path) and not _guard_is_alive(path)
        yield is_abandoned
    finally:
        if fd is not None:
            os.close(fd)


def _guard_is_alive(path: Path) -> bool:
    """Return whether the guard of a work folder's operation is alive. The folder's lock can't tell: the guard
    takes it only a moment after the operation's process has died.
    """
    for line in read_guard_file(path):
        if line.startswith("guard "):
            _, pid, start = line.split()
            with suppress(procfs.ProcessGoneError):
                guard = procfs.read_stat(int(pid))
                return guard.starttime == int(start) and guard.state not in "ZX"
    return False


@contextmanager
def registration_lock() -> Iterator[None]:
    """Hold the node-wide lock under which a take checks that no other take has the same processes, and then
    registers itself by creating its work folder.
    """
    private_base_folder()
    with ExitStack() as locks:
        # There may be several base folders. Every process sees at least the oldest, so any two exclude each
        # other. All lock them in the same order, so they can't deadlock.
        for base_folder in _base_folders():
            fd = _lock(base_folder, fcntl.LOCK_EX)
            if fd is not None:
                locks.callback(os.close, fd)
        yield
