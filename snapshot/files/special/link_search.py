"""Finds the files that a process holds by a deleted name, and that still have another hard link."""

from __future__ import annotations

import os
import stat
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from cw_snapshot.snapshot.criu.images import O_ACCMODE
from cw_snapshot.snapshot.kernel.access.roots import of_process
from cw_snapshot.snapshot.kernel.access.trusted_paths import lstat_path
from cw_snapshot.snapshot.kernel.procfs import PROC, Mapping, OpenDescriptor, ProcessGoneError

_DELETED = " (deleted)"

InodeId = tuple[int, int]
"""A file's device and inode number."""


@dataclass(frozen=True, slots=True)
class LinkedFile:
    """A file that a process has open or mapped by a name that has been deleted, while another hard link to
    the file still exists.
    """

    identity: InodeId
    deleted: str
    """The deleted name, as an absolute path in the process's view."""
    where: str
    """How the process holds the file, for messages: `fd 3 -> …` or `mapping …`."""
    path: Path
    """A path in /proc/PID (`fd/N` or `map_files/RANGE`) by which we can open the file."""
    size: int
    mtime_ns: int
    written: bool
    """Whether the process can change the file."""
    has_descriptor: bool
    """Whether the process has a descriptor of the file, not just a mapping. If so, preflight warns when a
    restore would give it a copy, in which it would not see other processes' changes.
    """


def find(pid: int, descriptors: Sequence[OpenDescriptor], mappings: Sequence[Mapping]) -> list[LinkedFile]:
    """Return the files that a running process holds by a deleted name and that have another name, each one
    once.
    """
    proc_folder = PROC / str(pid)
    by_inode: dict[InodeId, LinkedFile] = {}

    def add(name: str, where: str, path: Path, written: bool, has_descriptor: bool) -> None:
        file_stat = path.stat()
        has_a_name = stat.S_ISREG(file_stat.st_mode) and file_stat.st_nlink > 0
        if has_a_name and not _has_literal_name(pid, name, file_stat):
            identity = file_stat.st_dev, file_stat.st_ino
            linked_file = LinkedFile(
                identity=identity,
                deleted=name.removesuffix(_DELETED),
                where=where,
                path=path,
                size=file_stat.st_size,
                mtime_ns=file_stat.st_mtime_ns,
                written=written,
                has_descriptor=has_descriptor,
            )
            earlier = by_inode.get(identity, linked_file)
            by_inode[identity] = replace(
                earlier,
                written=earlier.written or written,
                has_descriptor=earlier.has_descriptor or has_descriptor,
            )

    for descriptor in descriptors:
        if _is_deleted(descriptor.target):
            with suppress(OSError, ValueError, IndexError):  # closed meanwhile
                info = (proc_folder / "fdinfo" / str(descriptor.fd)).read_text()
                flags = int(info.partition("flags:")[2].split()[0], 8)
                writes = flags & O_ACCMODE != os.O_RDONLY
                path = proc_folder / "fd" / str(descriptor.fd)
                where = f"fd {descriptor.fd} -> {descriptor.target}"
                add(descriptor.target, where, path, written=writes, has_descriptor=True)
    for mapping in mappings:
        if mapping.inode and _is_deleted(mapping.name):
            with suppress(OSError):
                path = proc_folder / "map_files" / f"{mapping.start:x}-{mapping.end:x}"
                writes = not mapping.private and "w" in mapping.perms
                add(mapping.name, f"mapping {mapping.name}", path, written=writes, has_descriptor=False)
    return list(by_inode.values())


def is_still_linked(linked_file: LinkedFile) -> bool:
    """Return whether the process still holds this file by a deleted name, and the file has another name."""
    try:
        # Read the name first. In the other order, a file that is deleted in between would seem linked.
        name = str(linked_file.path.readlink())
        file_stat = linked_file.path.stat()
    except OSError:  # closed or unmapped
        return False
    is_same_file = (file_stat.st_dev, file_stat.st_ino) == linked_file.identity
    has_only_other_names = _is_deleted(name) and file_stat.st_nlink > 0
    return is_same_file and has_only_other_names


def _is_deleted(name: str) -> bool:
    return name.startswith("/") and name.endswith(_DELETED)


def _has_literal_name(pid: int, name: str, file_stat: os.stat_result) -> bool:
    """Return whether a path from /proc that ends in " (deleted)" is really the file's name, and the suffix
    was not added by the kernel to mark a deleted file.
    """
    try:
        name_stat = lstat_path(name, of_process(pid))
    except (OSError, ProcessGoneError):
        return False
    return (name_stat.st_dev, name_stat.st_ino) == (file_stat.st_dev, file_stat.st_ino)
