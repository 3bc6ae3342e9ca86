"""Chooses where a restore keeps the bytes that it cuts off a file or replaces (P17).

The job must not take a backup for one of its files. Shells and `glob.glob` skip hidden names, but
`os.listdir` and pathlib do not. So backups leave the file's folder if they can, and collect in one hidden
folder. Their names neither begin nor end like the file's, so a recursive search misses them too.
"""

from __future__ import annotations

import os
import stat
import zlib
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.access.credentials import as_ourselves
from cw_snapshot.snapshot.kernel.access.roots import Root
from cw_snapshot.snapshot.kernel.access.trusted_paths import ROOT, exists, open_path

FOLDER = ".cw-replaced"
_LONGEST_STEM = 190
"""How many bytes of a file's name are kept in the name of its backup, so that all fits into NAME_MAX."""


class FileRewind(NamedTuple):
    """A file that a restore has cut or replaced, so that it has `size` bytes."""

    path: str
    backup: str
    size: int
    is_cut: bool


def backup_path(path: Path, tag: str, working: Path | None, root: Root) -> Path:
    """Return an unused path for a backup of a file, and make its folder.

    That is :data:`FOLDER` in the job's `working` folder, or else in the file's. If neither belongs to the
    acting user, the backup is a hidden file beside `path`.
    """
    for parent in filter(None, (working, path.parent)):
        with suppress(OSError):
            if mount_of(parent, root) == mount_of(path.parent, root) and _make_folder(parent, root):
                # Trees may save files of the same name from different folders at the same moment.
                origin = zlib.crc32(os.fsencode(path.parent))
                return _unused(parent / FOLDER / f"{origin:08x}-{_stem(path)}.cw-{tag}", root)
    return path.with_name(backup_name(path, tag, root))


def backup_name(path: str | Path, tag: str, root: Root = ROOT) -> str:
    """Return an unused hidden name for a backup of a file, in the file's own folder."""
    file = Path(path)
    return _unused(file.with_name(f".{_stem(file)}.cw-{tag}"), root).name


def mount_of(folder: str | Path, root: Root) -> str:
    """Return the id of a folder's mount. No rename crosses mounts, even two of the same file system."""
    with open_path(folder, root) as handle, as_ourselves():
        fdinfo = procfs.fdinfo(os.getpid(), handle.fd)
    _, _, after_label = fdinfo.partition("mnt_id:")
    return after_label.partition("\n")[0]


def _make_folder(parent: Path, root: Root) -> bool:
    """Make :data:`FOLDER` in `parent`, and return whether it is there and ours."""
    with open_path(parent, root) as handle:
        # The owner of `parent` could not remove another user's folder. And /tmp is nobody's.
        if handle.stat.st_uid != os.geteuid() or handle.stat.st_mode & stat.S_ISVTX:
            return False
        with suppress(FileExistsError):
            os.mkdir(FOLDER, stat.S_IRWXU, dir_fd=handle.fd)
        folder = os.lstat(FOLDER, dir_fd=handle.fd)
    return stat.S_ISDIR(folder.st_mode) and folder.st_uid == os.geteuid()


def _stem(path: Path) -> str:
    return os.fsdecode(os.fsencode(path.name)[:_LONGEST_STEM])


def _unused(path: Path, root: Root) -> Path:
    """Return `path`, with a number added if it exists already."""
    number = 1
    candidate = path
    while exists(candidate, root):
        number += 1
        candidate = path.with_name(f"{path.name}.{number}")
    return candidate
