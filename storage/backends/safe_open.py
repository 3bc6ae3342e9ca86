"""Opening names below a repository's directory without following another user's symbolic links.

Anyone who can write to the directory could otherwise make root read, write and delete files anywhere.

Only root's symbolic links, in directories that only root can write, are followed.
"""

from __future__ import annotations

import errno
import os
import stat
from pathlib import Path

from cw_snapshot.errors import ExitCode
from cw_snapshot.storage.errors import StoreError


class StoreLinkError(StoreError):
    """{path} is a symbolic link (of uid {uid}) that another user could have put in the repository.

    Fix: remove the link, and let only root write the repository's directories.
    """

    code = "store-link"
    exit_code = ExitCode.NOT_PERMITTED


def open_in(folder: Path, name: str, flags: int) -> int:
    """Open `name` in `folder`, and return its descriptor. Follow a symbolic link only if no other user can
    have created it.

    :param folder: the /proc path of an open directory, from :func:`descriptor_path`.
    :raises StoreLinkError, OSError: the name can't be opened.
    """
    path = folder / name
    try:
        return os.open(path, flags | os.O_NOFOLLOW | os.O_CLOEXEC)
    except OSError as error:
        # With O_DIRECTORY a link gives ENOTDIR (fs/namei.c).
        if error.errno not in (errno.ELOOP, errno.ENOTDIR) or not path.is_symlink():
            raise

    link_status = path.lstat()
    folder_status = folder.stat()
    trusted_uids = (0, os.getuid())
    is_foreign_link = link_status.st_uid not in trusted_uids
    # Whoever owns the folder, or may write to it, could replace the link between this check and the open.
    others_may_write = folder_status.st_mode & (stat.S_IWGRP | stat.S_IWOTH)
    is_replaceable = folder_status.st_uid not in trusted_uids or others_may_write
    if is_foreign_link or is_replaceable:
        raise StoreLinkError(path=folder.resolve() / name, uid=link_status.st_uid)
    return os.open(path, flags | os.O_CLOEXEC)


def descriptor_path(descriptor: int) -> Path:
    """Return a path to the file that `descriptor` has open, valid even if the file is renamed
    (proc_pid_fd(5)).
    """
    return Path(f"/proc/self/fd/{descriptor}")
