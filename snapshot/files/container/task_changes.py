"""Prepares the restore of files into the container of a Slurm task, such as one of pyxis or Apptainer.

Such a root has no upper layer that we could read, so a take goes by ctimes (`changes_walk.py`). Two things
follow for a restore:

- A deletion has left no entry. Its folder's entry has the names that remained of the image.
- With pyxis, a node's tasks share one container. Each has stored the files of all, and they write in turn.
"""

from __future__ import annotations

import errno
import fcntl
import os
import stat
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from posixpath import basename, dirname

from cw_snapshot.snapshot.files.container.areas import WritableAreas
from cw_snapshot.snapshot.files.container.changes_format import FOLDERS, ChangeEntry, ChangeType
from cw_snapshot.snapshot.files.container.changes_walk import opened_beneath
from cw_snapshot.snapshot.files.container.changes_write import ChangeWriter
from cw_snapshot.snapshot.kernel.access.roots import ContainerRoot, as_its_user
from cw_snapshot.snapshot.kernel.access.trusted_paths import ForeignLinkError, open_path
from cw_snapshot.snapshot.kernel.procfs import PROC


@contextmanager
def turn_to_write(
    root: ContainerRoot, areas: WritableAreas, writer: ChangeWriter, entries: Mapping[str, ChangeEntry]
) -> Iterator[dict[str, ChangeEntry]]:
    """Keep other restores out of the container, delete what the job had deleted, and yield the entries that
    remain to be written.

    :raises OSError: the image lacks a folder that the job needs. Nothing has been changed then.
    """
    with (PROC / str(root.pid) / "ns/mnt").open("rb") as namespace:
        fcntl.flock(namespace, fcntl.LOCK_EX)
        yield as_its_user(root, lambda: _prepare(root, areas, writer, entries))


def _prepare(
    root: ContainerRoot, areas: WritableAreas, writer: ChangeWriter, entries: Mapping[str, ChangeEntry]
) -> dict[str, ChangeEntry]:
    began_ns = root.task_began_ns
    remaining = {}
    deleted: list[str] = []
    for path, entry in entries.items():
        with ExitStack() as opened:
            name = basename(path)
            present = None
            try:
                parent_fd = opened.enter_context(open_path(dirname(path), root)).fd
                present = os.lstat(name, dir_fd=parent_fd)
            except (FileNotFoundError, NotADirectoryError, ForeignLinkError):
                pass  # the writer makes the folder
            is_folder = present is not None and stat.S_ISDIR(present.st_mode)
            if entry.type in FOLDERS and entry.target and is_folder:
                folder_fd = opened.enter_context(opened_beneath(parent_fd, name))
                deleted += _deleted_by_job(entry, folder_fd, began_ns, areas)
            elif entry.type in FOLDERS and entry.target.strip("/"):
                why = "the image lacks this folder: it is another image, or the job has renamed the folder"
                raise OSError(errno.ENOENT, why, path)
        stored = entries[entry.target] if entry.type is ChangeType.HARDLINK else entry
        if present and _is_restored(stored, present, began_ns):
            writer.inodes[path] = present.st_ino
        else:
            remaining[path] = entry
    # Delete last. After a refusal the job starts from the top in this container, and needs all of its image.
    for path in deleted:
        if path not in entries:
            writer.remove(path)
    return remaining


def _deleted_by_job(folder: ChangeEntry, fd: int, began_ns: int, areas: WritableAreas) -> Iterator[str]:
    for name in set(os.listdir(fd)).difference(folder.target.split("/")):
        path = f"{folder.path}/{name}"
        if path in areas.points:
            continue
        with suppress(FileNotFoundError):
            file_stat = os.lstat(name, dir_fd=fd)
            # Another task's restore has written the newer ones. The job can't have deleted what was made
            # after the folder's last change, such as the files of the new container's hooks.
            if file_stat.st_ctime_ns < began_ns and file_stat.st_mtime_ns <= folder.mtime_ns:
                yield path


def _is_restored(entry: ChangeEntry, present: os.stat_result, began_ns: int) -> bool:
    """Return whether another task's restore has written this file, or a later version of it. That task may
    have it open by now, so it must not be replaced.
    """
    is_new_file = stat.S_ISREG(present.st_mode) and present.st_ctime_ns >= began_ns
    if entry.type is not ChangeType.FILE or not is_new_file:
        return False
    return (present.st_mtime_ns, present.st_size) >= (entry.mtime_ns, entry.size)
