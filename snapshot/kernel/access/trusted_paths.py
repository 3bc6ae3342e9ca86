"""Reaching a job's files as root without following a link that somebody else may have made.

The paths in a snapshot contain no symbolic links: the kernel wrote them. A link found there later is either
the administrator's (/scratch -> /mnt/scratch on another node) or a user's, who could point it at any file of
root's. Paths are walked one name at a time, and only the first kind is followed. openat2's
RESOLVE_NO_SYMLINKS can't tell the two apart.

In a container no link is the administrator's: uid 0 there is a user, too.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from cw_snapshot.snapshot.kernel.access.roots import ContainerRoot, Root

ROOT = Path("/")
_OPEN_FLAGS = os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC
"""Flags that reference a file without opening it, so no FIFO blocks and no device acts (open(2))."""
_OTHERS_WRITE = stat.S_IWGRP | stat.S_IWOTH
_MOST_LINKS = 40
"""The most symbolic links that we follow in one path before failing with ELOOP; the same as the kernel's
MAXSYMLINKS.
"""


class ForeignLinkError(OSError):
    """A path leads through a symbolic link that a user made or could replace."""

    def __init__(self, link: str, whose: str) -> None:
        super().__init__(errno.ELOOP, f"{link} is a symbolic link {whose}, which root does not follow")


@dataclass(frozen=True, slots=True)
class PathHandle:
    """A file or folder, held by an O_PATH descriptor."""

    fd: int
    stat: os.stat_result
    above: Sequence[int]
    """The descriptors of the folders that were walked through to reach this file or folder."""

    @property
    def exposed(self) -> bool:
        """Whether a user other than root can write to one of the folders on the path to this file."""
        folders = map(os.fstat, self.above)
        return any(folder.st_uid != 0 or folder.st_mode & _OTHERS_WRITE for folder in folders)

    @property
    def path(self) -> Path:
        """A path in /proc/self/fd that leads to exactly this file, even if it is renamed or replaced
        meanwhile.
        """
        return Path(f"/proc/self/fd/{self.fd}")


@contextmanager
def open_path(path: str | Path, root: Root = ROOT, *, make: int | None = None) -> Iterator[PathHandle]:
    """Walk an absolute path, following only symbolic links that no other user could have made or replaced,
    and yield an O_PATH handle of what it names.

    :param root: our path to the job's file system root.
    :param make: create what is missing, as folders with this mode.
    :raises ForeignLinkError, OSError: it can't be reached.
    """
    fds = [os.open(root, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)]
    try:
        check_link = _refuse if isinstance(root, ContainerRoot) else _refuse_foreign
        _walk(fds, os.fspath(path), make, check_link)
        yield PathHandle(fds[-1], os.fstat(fds[-1]), fds[:-1])
    finally:
        for fd in fds:
            os.close(fd)


def stat_path(path: str | Path, root: Root = ROOT) -> os.stat_result:
    """Return a path's `stat`, following only symbolic links that no other user could have made or
    replaced.
    """
    with open_path(path, root) as handle:
        return handle.stat


def lstat_path(path: str | Path, root: Root = ROOT) -> os.stat_result:
    """Return a path's `lstat`. Among its folders, only symbolic links that no other user could have made or
    replaced are followed.
    """
    with open_path(Path(path).parent, root) as folder:
        return os.lstat(Path(path).name or ".", dir_fd=folder.fd)


def exists(path: str | Path, root: Root = ROOT) -> bool:
    """Return whether a path exists. A symbolic link at its end is not followed, and one among its folders
    only if no other user could have made or replaced it.
    """
    try:
        lstat_path(path, root)
    except OSError:
        return False
    return True


def resolve(path: str | Path, root: Root) -> str:
    """Return an existing path with all its symbolic links resolved, whoever made them. We follow each link's
    text ourselves, with `root` as `/`, so the result never leaves `root`.

    :raises ForeignLinkError: a link is in /proc, where the text may not be what the kernel would follow
        (symlink(7), magic links).
    """

    def refuse_magic(link: str, _link_stat: os.stat_result, _folder: int) -> None:
        if link.startswith("/proc/"):
            raise ForeignLinkError(link, "of the kernel")

    fds = [os.open(root, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)]
    try:
        return _walk(fds, os.fspath(path), None, refuse_magic)
    finally:
        for fd in fds:
            os.close(fd)


def _refuse(link: str, _link_stat: os.stat_result, _folder: int) -> None:
    raise ForeignLinkError(link, "in a container")


def _refuse_foreign(link: str, link_stat: os.stat_result, folder: int) -> None:
    if not _is_ours(link_stat, os.fstat(folder)):
        uid = link_stat.st_uid
        raise ForeignLinkError(link, f"of uid {uid}" if uid else "in a folder that others can write")


def _walk(
    fds: list[int], path: str, make: int | None, check_link: Callable[[str, os.stat_result, int], None]
) -> str:
    """Walk a path one name at a time, appending a descriptor for each to `fds`, which starts with that of the
    root folder; return where the walk ends.

    :param check_link: called with each symbolic link and its folder before the link is followed.
    """
    # A stack: the next name is the last.
    names_to_walk = path.split("/")[::-1]
    walked = list[str]()
    links_followed = 0

    def go_up(levels: int) -> None:
        # The root's descriptor is never dropped, so ".." can't leave the root.
        for _ in range(min(levels, len(walked))):
            os.close(fds.pop())
            walked.pop()

    while names_to_walk:
        name = names_to_walk.pop()
        if name in ("", "."):
            continue
        if name == "..":
            go_up(1)
            continue
        try:
            fds.append(_open(name, fds[-1], make))
        except OSError as error:
            raise OSError(error.errno, error.strerror, path) from None
        walked.append(name)
        entry_stat = os.fstat(fds[-1])
        if not stat.S_ISLNK(entry_stat.st_mode):
            continue

        check_link("/" + "/".join(walked), entry_stat, fds[-2])
        links_followed += 1
        if links_followed > _MOST_LINKS:
            raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), path)
        target = os.readlink("", dir_fd=fds[-1])
        # An absolute target starts at the root, a relative one in the link's folder.
        go_up(len(walked) if target.startswith("/") else 1)
        names_to_walk += target.split("/")[::-1]
    return "/" + "/".join(walked)


def _open(name: str, folder: int, make: int | None) -> int:
    try:
        # Only O_DIRECTORY triggers an automount (fs/namei.c, follow_automount).
        return os.open(name, _OPEN_FLAGS | os.O_DIRECTORY, dir_fd=folder)
    except NotADirectoryError:
        pass
    except FileNotFoundError:
        if make is None:
            raise
        with suppress(FileExistsError):
            old_umask = os.umask(0o022)  # a chmod afterwards could hit something else
            try:
                os.mkdir(name, make, dir_fd=folder)
            finally:
                os.umask(old_umask)
    return os.open(name, _OPEN_FLAGS, dir_fd=folder)


def is_foreign(file_stat: os.stat_result) -> bool:
    """Return whether a file's owner is neither root nor the user who runs us, directly or through sudo."""
    return file_stat.st_uid not in (0, os.getuid()) and str(file_stat.st_uid) != os.environ.get("SUDO_UID")


def _is_ours(link: os.stat_result, folder: os.stat_result) -> bool:
    """Return whether only root or we could have put the link there."""
    # In a sticky folder such as /tmp, others can add entries, but can't replace ours.
    others_can_replace = folder.st_mode & _OTHERS_WRITE and not folder.st_mode & stat.S_ISVTX
    if others_can_replace:
        return False
    # The link's owner chose its target, and the folder's owner can replace any entry.
    return not is_foreign(link) and not is_foreign(folder)
