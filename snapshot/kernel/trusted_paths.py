"""Reaching a job's files as root without following a link that somebody else may have made.

The paths in a snapshot contain no symbolic links: the kernel wrote them. A link found there later is either
the administrator's (/scratch -> /mnt/scratch on another node) or a user's, who could point it at any file of
root's. Paths are walked one name at a time, and only the first kind is followed. openat2's
RESOLVE_NO_SYMLINKS can't tell the two apart.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

ROOT = Path("/")
_HOLD = os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC
"""Opens nothing: no FIFO blocks, no device acts (open(2))."""
_OTHERS_WRITE = stat.S_IWGRP | stat.S_IWOTH
_MOST_LINKS = 40
"""Same as the kernel's MAXSYMLINKS."""


class ForeignLinkError(OSError):
    """A path leads through a symbolic link that a user made or could replace."""

    def __init__(self, link: str, uid: int) -> None:
        whose = f"of uid {uid}" if uid else "in a folder that others can write"
        super().__init__(errno.ELOOP, f"{link} is a symbolic link {whose}, which root does not follow")


@dataclass(frozen=True, slots=True)
class Held:
    """A file or folder, held by an O_PATH descriptor."""

    fd: int
    stat: os.stat_result
    above: Sequence[int]
    """Descriptors of the folders on the way."""

    @property
    def exposed(self) -> bool:
        """Whether somebody but root can write one of these folders."""
        return any(seen.st_uid or seen.st_mode & _OTHERS_WRITE for seen in map(os.fstat, self.above))

    @property
    def path(self) -> Path:
        """A path to exactly this inode, whatever happens to its names."""
        return Path(f"/proc/self/fd/{self.fd}")


@contextmanager
def hold(path: str | Path, root: Path = ROOT, *, make: int | None = None) -> Iterator[Held]:
    """Hold what an absolute path names.

    :param root: our path to the job's file system root.
    :param make: create what is missing, as folders with this mode.
    :raises ForeignLinkError, OSError: it can't be reached.
    """
    fds = [os.open(root, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)]
    try:
        _walk(fds, os.fspath(path), make)
        yield Held(fds[-1], os.fstat(fds[-1]), fds[:-1])
    finally:
        for fd in fds:
            os.close(fd)


def look(path: str | Path, root: Path = ROOT) -> os.stat_result:
    """`stat` by the rules of :func:`hold`."""
    with hold(path, root) as held:
        return held.stat


def _walk(fds: list[int], path: str, make: int | None) -> None:
    """Extend `fds`, which holds the root, by a descriptor for each name on the way."""
    names, walked, links = path.split("/")[::-1], list[str](), 0

    def up(levels: int) -> None:
        for _ in range(min(levels, len(walked))):
            os.close(fds.pop())
            walked.pop()

    while names:
        name = names.pop()
        if name in ("", ".", ".."):
            up(name == "..")
            continue
        try:
            fds.append(_open(name, fds[-1], make))
        except OSError as error:
            raise OSError(error.errno, error.strerror, path) from None
        walked.append(name)
        seen = os.fstat(fds[-1])
        if not stat.S_ISLNK(seen.st_mode):
            continue
        if not _is_ours(seen, os.fstat(fds[-2])):
            raise ForeignLinkError("/" + "/".join(walked), seen.st_uid)
        if (links := links + 1) > _MOST_LINKS:
            raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), path)
        target = os.readlink("", dir_fd=fds[-1])
        up(len(walked) if target.startswith("/") else 1)
        names += target.split("/")[::-1]


def _open(name: str, folder: int, make: int | None) -> int:
    try:
        # Only O_DIRECTORY triggers an automount (fs/namei.c, follow_automount).
        return os.open(name, _HOLD | os.O_DIRECTORY, dir_fd=folder)
    except NotADirectoryError:
        pass
    except FileNotFoundError:
        if make is None:
            raise
        with suppress(FileExistsError):
            mask = os.umask(0o022)  # a chmod afterwards could hit something else
            try:
                os.mkdir(name, make, dir_fd=folder)
            finally:
                os.umask(mask)
    return os.open(name, _HOLD, dir_fd=folder)


def is_foreign(seen: os.stat_result) -> bool:
    """Whether the owner is neither root nor the caller, who may have come through sudo."""
    return seen.st_uid not in (0, os.getuid()) and str(seen.st_uid) != os.environ.get("SUDO_UID")


def _is_ours(link: os.stat_result, folder: os.stat_result) -> bool:
    """Whether only root or we could have put the link there."""
    closed = not folder.st_mode & _OTHERS_WRITE or folder.st_mode & stat.S_ISVTX
    return bool(closed) and not is_foreign(link) and not is_foreign(folder)
