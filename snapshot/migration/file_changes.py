"""The files and sockets that a migration's target creates before the commit, and how they are kept or undone.

The source may share the file system, and may resume at any moment. So criu binds each unix socket in a folder
beside its path (native/criu_cow/restore/staged_bind.c), and the socket is renamed to its path after the
commit.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

from cw_snapshot.snapshot.criu.binary import Criu
from cw_snapshot.snapshot.kernel.access.credentials import Credentials, call_as
from cw_snapshot.snapshot.kernel.access.roots import Root
from cw_snapshot.snapshot.kernel.access.trusted_paths import ROOT, open_path
from cw_snapshot.snapshot.native import native_dir

_DIVERTED_SUFFIX = ".cw-arriving"
_SOCKET = ".cw-socket"


class CreatedPath(NamedTuple):
    """A file or folder that a migration's target has created for the arriving tree, recorded so that an abort
    can remove it.
    """

    path: str
    inode: int
    aside: str = ""
    """If a migration's target created this file in place of an existing one, the name under which the old
    file is kept in the same folder, so that an abort can put it back; else empty.
    """


class SocketDivertingCriu(Criu):
    """Runs criu on a migration's target with a preloaded library of ours, which makes it bind each of the
    job's unix sockets in a temporary folder and not at its real path. The source may share the file system,
    and still be using that path.
    """

    def command(self, *args: str, preload: Path | str | None = None) -> list[str]:
        library = native_dir() / "cw_bind_aside.so"
        return super().command(*args, preload=Path(f"{preload}:{library}") if preload else library)


def divert_socket(path: str, owner: Credentials | None, root: Root = ROOT) -> None:
    """Make the restoring criu bind the unix socket of this path in a temporary folder beside it, because the
    migration's source may use the path until the commit.

    :param owner: the user that criu acts as; None for root.
    """

    def make() -> None:
        with open_path(Path(path).parent, root) as folder:
            os.mkdir(Path(path).name + _DIVERTED_SUFFIX, 0o700, dir_fd=folder.fd)

    drop_sockets([path], owner, root)  # left by a migration that was killed
    call_as(owner, make)


def publish_sockets(paths: Iterable[str], owner: Credentials | None, root: Root = ROOT) -> None:
    for path in paths:
        call_as(owner, partial(_publish, path, root))


def _publish(path: str, root: Root) -> None:
    """Rename a restored unix socket from its temporary folder to its real `path`, after the migration's
    commit. If the socket is gone, or the job's owner may no longer write to the folder, the job goes on
    without that path.
    """
    with (
        suppress(FileNotFoundError, PermissionError),
        open_path(Path(path).parent, root) as folder,
        open_path(path + _DIVERTED_SUFFIX, root) as aside,
    ):
        os.rename(_SOCKET, Path(path).name, src_dir_fd=aside.fd, dst_dir_fd=folder.fd)


def drop_sockets(paths: Iterable[str], owner: Credentials | None, root: Root = ROOT) -> None:
    """Remove the temporary folders in which criu bound the unix sockets of these paths on a migration's
    target. Only sockets and folders are deleted, never a regular file.
    """
    for path in paths:
        call_as(owner, partial(_drop, path, root))


def _drop(path: str, root: Root) -> None:
    with suppress(OSError), open_path(Path(path).parent, root) as folder:
        aside = Path(path).name + _DIVERTED_SUFFIX
        for _, folders, files, fd in os.fwalk(aside, topdown=False, dir_fd=folder.fd):
            for name in {_SOCKET, Path(path).name}.intersection(files):
                if stat.S_ISSOCK(os.lstat(name, dir_fd=fd).st_mode):
                    os.unlink(name, dir_fd=fd)
            for name in folders:
                os.rmdir(name, dir_fd=fd)
        os.rmdir(aside, dir_fd=folder.fd)


def commit(created_paths: Iterable[CreatedPath], root: Root = ROOT) -> None:
    """After a migration's commit, delete the backups of the files in /dev/shm that the target replaced.
    Backups of other files stay beside the new ones, as after a restore.
    """
    for created in created_paths:
        if created.aside and created.path.startswith("/dev/shm/"):
            with suppress(OSError), open_path(Path(created.path).parent, root) as folder:
                os.unlink(created.aside, dir_fd=folder.fd)


def undo(created_paths: Sequence[CreatedPath], root: Root = ROOT) -> None:
    """After an aborted migration, remove the files and folders that the target created, unless somebody has
    replaced them since, and put back the files that they replaced.
    """
    for created in sorted(created_paths, reverse=True):  # folders after their content
        with suppress(OSError), open_path(Path(created.path).parent, root) as folder:
            path = folder.path / Path(created.path).name
            status = path.lstat()
            if status.st_ino != created.inode:
                continue
            if created.aside:
                (folder.path / created.aside).rename(path)
            elif stat.S_ISDIR(status.st_mode):
                path.rmdir()
            else:
                path.unlink()
