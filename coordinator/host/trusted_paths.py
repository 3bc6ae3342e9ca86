"""Checks on who can write the paths that root trusts: settings, keys and the state directory.

A path that any user could have planted is refused. A path that one user or group controls may be the
administrator's choice (a home folder, a container's volume) and draws a warning. Paths are checked from the
top down, so nobody else can redirect one that passes without a warning.
"""

from __future__ import annotations

import errno
import logging
import os
import stat
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.kernel.access.trusted_paths import is_foreign

_MAX_SYMLINKS = 40
"""How many symbolic links a path may pass through, as with the kernel's MAXSYMLINKS."""


class UntrustedPathError(CwError):
    """{path} can't be trusted: {why}.

    Fix: use a path that only root can write. If you trust the path's content, run `chown -h root` and `chmod
    go-w` on the path.
    """

    code = "untrusted-path"
    exit_code = ExitCode.NOT_PERMITTED


def other_writers(status: os.stat_result) -> str:
    """Describe who can write a file or folder besides root and the caller. Return "" if nobody can."""
    if status.st_mode & stat.S_IWOTH:
        return "every user"
    if is_foreign(status):
        return f"uid {status.st_uid}"
    own_group = status.st_gid in (0, os.getgid()) or str(status.st_gid) == os.environ.get("SUDO_GID")
    if status.st_mode & stat.S_IWGRP and not own_group:
        return f"group {status.st_gid}"
    return ""


@cache
def warn_once(message: str) -> None:
    """Print a warning on stderr, once."""
    logging.getLogger(__name__).warning("warning: %s", message)


def check_parents(path: Path) -> Path:
    """Check that no other user can redirect a path through the folders and symbolic links that lead to it,
    and return the resolved path. A folder that others can write only draws a warning.

    :raises UntrustedPathError: one of the links is another user's.
    :raises OSError: the path leads nowhere.
    """
    components = list(_path_components(path))
    for component in components:
        folder = component.parent.stat()
        # In a sticky folder, such as /tmp, only an entry's owner and the folder's can replace the entry.
        if folder.st_mode & stat.S_ISVTX and not is_foreign(folder):
            continue
        writers = other_writers(folder)
        if writers and not _read_only(component.parent):
            warn_once(
                f"{writers} can write {component.parent} and so replace {path}; "
                "keep it where only root can write"
            )
            break
    return components[-1] if components else path


def check_file(path: Path) -> None:
    """Check who can write a file that root is about to trust, such as settings or a key. If one other user or
    group can, print a warning.

    :raises UntrustedPathError: any user could have written it.
    :raises OSError: it does not exist.
    """
    resolved = check_parents(path)
    status = resolved.stat()
    if stat.S_ISCHR(status.st_mode):  # /dev/null, a terminal
        return
    # Any user could have planted the file under this name.
    if is_foreign(status) and resolved.parent.stat().st_mode & stat.S_IWOTH:
        raise UntrustedPathError(path=path, why=f"uid {status.st_uid} put it in a folder open to every user")
    # The mode matters only for a regular file that others can open by a name: no pipe, and no deleted file.
    if not stat.S_ISREG(status.st_mode) or status.st_nlink == 0:
        return
    writers = other_writers(status)
    if not writers or _read_only(resolved):
        return
    if status.st_mode & stat.S_IWOTH:
        raise UntrustedPathError(path=path, why="every user can write it")
    # A single other user or group may be the administrator's choice.
    warn_once(f"{writers} can write {path}, which root trusts; run `chown root` and `chmod go-w` on it")


def refuse_foreign_links(path: Path) -> None:
    """Check that a path which is about to be created leads through no other user's symbolic link.

    :raises UntrustedPathError: it leads through another user's symbolic link.
    """
    with suppress(OSError):  # creating it will report the error
        list(_path_components(path))


def _read_only(path: Path) -> bool:
    """Return whether a path is on a read-only mount. Kubernetes mounts a ConfigMap so, with mode 0777."""
    return bool(os.statvfs(path).f_flag & os.ST_RDONLY)


def _path_components(path: Path) -> Iterator[Path]:
    """Yield every path that the kernel looks up to resolve `path` (path_resolution(7))."""
    remaining_names = list(path.absolute().parts[::-1])  # a stack, with the next name last
    current = Path("/")
    links = 0
    while remaining_names:
        component = Path(os.path.normpath(current / remaining_names.pop()))
        status = component.lstat()
        yield component
        # Links in /proc, as for `<(command)`, are the kernel's and may have no path behind them.
        if not stat.S_ISLNK(status.st_mode) or component.is_relative_to("/proc"):
            current = component
            continue
        # Another user's link could lead root to any file.
        if is_foreign(status):
            raise UntrustedPathError(path=path, why=f"{component} is a symbolic link of uid {status.st_uid}")
        links += 1
        if links > _MAX_SYMLINKS:
            raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), str(path))
        remaining_names += component.readlink().parts[::-1]
