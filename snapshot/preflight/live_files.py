"""Predicts from /proc the records that a take would make of a running tree's files, for `take --plan`."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from cw_snapshot.snapshot.files.container import areas
from cw_snapshot.snapshot.files.contents import tmpfs_below
from cw_snapshot.snapshot.files.records import (
    KERNEL_FS_PREFIXES,
    FileRecord,
    primary_records,
    with_stat,
    with_tmpdirs,
)
from cw_snapshot.snapshot.files.restore.comparison import outputs_of
from cw_snapshot.snapshot.files.take import copy_selection, file_capture, large_files, own_inputs
from cw_snapshot.snapshot.files.take.own_inputs import OwnInputs
from cw_snapshot.snapshot.files.take.required_paths import PathKind, RequiredPath
from cw_snapshot.snapshot.files.temporary.take import TemporaryFiles
from cw_snapshot.snapshot.images.metadata import describe
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.access.roots import ContainerRoot, Root
from cw_snapshot.snapshot.kernel.tree import Tree


class LiveFiles(NamedTuple):
    files: list[FileRecord]
    places: list[RequiredPath]
    """The processes' working directories."""
    locked: set[str]
    mapped: set[str]


def read(tree: Tree) -> LiveFiles:
    """Return what a running tree has open, locked or mapped."""
    files = list[FileRecord]()
    places = list[RequiredPath]()
    locked = set[str]()
    mapped: set[str] = set()
    for member in tree.living:
        with suppress(procfs.ProcessGoneError, OSError):
            mapped.update(mapping.name for mapping in procfs.mappings(member.pid))
            files += _open_files(member.pid, locked)
            folder = procfs.PROC / str(member.pid) / "cwd"
            still_exists = folder.stat().st_nlink > 0
            if still_exists:
                places.append(RequiredPath(os.readlink(folder), PathKind.FOLDER))
    return LiveFiles(files, places, locked, mapped)


def as_taken(
    live: LiveFiles, root: Root, job: describe.RootProcessInfo, temporary: TemporaryFiles, carry_size: int
) -> tuple[list[FileRecord], list[RequiredPath]]:
    """Return the files and paths that a restore would check. Files that a take would copy are `carried`."""
    files = live.files
    mapped_records = {record.path: record for record in files if record.mapped}
    files = with_tmpdirs((mapped_records.get(record.path, record) for record in files), temporary.tmpdirs)
    tmpfs_devices = tmpfs_below(root)
    large = copy_selection.large_files_to_copy(
        files, tmpfs_devices, outputs_of(job.stdio), large_files.copy_budget(carry_size)
    )
    files = _mark_copied(files, copy_selection.small_files(files, tmpfs_devices) + large)
    files = _mark_copied(files, list(filter(temporary.will_stream, primary_records(files))))
    inputs = OwnInputs(job.uid, job.began, large_files.copy_budget(own_inputs.TAKE_BYTES))
    files = _mark_copied(files, file_capture.copied_after_pause(files, inputs))
    places = temporary.with_places(live.places, files)
    if isinstance(root, ContainerRoot):
        container_areas = areas.of_container(root)
        files = [record for record in files if not container_areas.is_stored(record.path)]
        places = [place for place in places if not container_areas.is_stored(place.path)]

    return files, places


def _mark_copied(files: Sequence[FileRecord], chosen: Sequence[FileRecord]) -> list[FileRecord]:
    """Return `files` with the `chosen` ones marked as stored in the snapshot, under a placeholder name."""
    paths = {record.path for record in chosen}
    return [replace(record, carried="planned") if record.path in paths else record for record in files]


def _open_files(pid: int, locked: set[str]) -> Iterator[FileRecord]:
    """Yield a record for each regular file that a running process has open or mapped.

    :param locked: receives the paths of those that the process has locked.
    """
    base = procfs.PROC / str(pid)

    def record_if_regular(name: str, link: Path, flags: int, pos: int, mapped: bool) -> Iterator[FileRecord]:
        if not name.startswith("/") or name.endswith(" (deleted)"):
            return
        if name.startswith(KERNEL_FS_PREFIXES):
            return
        file_stat = link.stat()
        if stat.S_ISREG(file_stat.st_mode):
            record = FileRecord(
                id=0, path=name, flags=flags, pos=pos, size=0, mode=0, mapped=mapped, settled=True
            )
            yield with_stat(record, file_stat)

    for descriptor in procfs.descriptors(pid):
        with suppress(OSError):  # closed meanwhile
            link = base / "fd" / str(descriptor.fd)
            for file in record_if_regular(descriptor.target, link, flags=0, pos=0, mapped=False):
                # The position is read after the size, so that a writer is still at the file's end. The text
                # begins with "pos: N flags: N" (proc_pid_fdinfo(5)).
                _, pos, _, flags, *other_words = (base / "fdinfo" / str(descriptor.fd)).read_bytes().split()
                if b"lock:" in other_words:
                    locked.add(file.path)
                yield replace(file, flags=int(flags, 8), pos=int(pos))
    for mapping in procfs.mappings(pid):
        with suppress(OSError):
            link = base / "map_files" / f"{mapping.start:x}-{mapping.end:x}"
            writes_to_file = not mapping.private and "w" in mapping.perms
            yield from record_if_regular(mapping.name, link, os.O_RDONLY, pos=0, mapped=writes_to_file)
