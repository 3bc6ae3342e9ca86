"""Comparing the files that a running tree only reads with those on a migration's target, before the pause.

A migration with a pre-copy learns these files from criu's dump for that pre-copy. `migrate --plan` makes no
dump, and a migration without a pre-copy makes none before its pause. For these two, the source finds the
files through /proc (:func:`describe`), and the target checks them (:func:`compare`). The check is repeated in
the pause, with the files that the job has by then.

The target need not have a file that the migration will send to it.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import PurePosixPath

from cw_snapshot.snapshot.files.build_ids import build_id
from cw_snapshot.snapshot.files.container import areas
from cw_snapshot.snapshot.files.libraries import small_inputs
from cw_snapshot.snapshot.files.libraries.selection import DRIVER_FIX, is_driver
from cw_snapshot.snapshot.files.library_builds import STORED_LIBRARIES
from cw_snapshot.snapshot.files.records import (
    KERNEL_FS_PREFIXES,
    OLD_COPY,
    FileRecord,
    with_stat,
    with_tmpdirs,
)
from cw_snapshot.snapshot.files.restore import projected_volumes
from cw_snapshot.snapshot.files.restore.comparison import decide_all, inspect_file
from cw_snapshot.snapshot.files.restore.rules import FileAction, FilePolicy
from cw_snapshot.snapshot.files.take.file_capture import CapturedFiles, add_digests, copied_after_pause
from cw_snapshot.snapshot.files.take.large_files import writable_files
from cw_snapshot.snapshot.findings import Finding, refusal
from cw_snapshot.snapshot.kernel.access.roots import ContainerRoot, Root
from cw_snapshot.snapshot.kernel.access.trusted_paths import exists, open_path
from cw_snapshot.snapshot.kernel.process_info import ProcessInfo

_WILL_BE_SENT = "in the pause"
"""A placeholder for `FileRecord.carried`, which names the copy of a file that is sent to the target. The real
name exists only after the dump, but any name tells :func:`compare` that the target may lack the file.
"""


def describe(
    processes: Sequence[ProcessInfo], root: Root, sent: Collection[str] = (), tmpdirs: Collection[str] = ()
) -> list[FileRecord]:
    """Return a record, with a build-id or a hash, of each regular file that the processes have open or mapped
    for reading only.

    :param sent: the paths of libraries that the migration sends along.
    """
    written = {record.path for process in processes for record in writable_files(process)}
    used = {name for process in processes for name in process.files if name.startswith("/")}
    paths = used - written - set(sent)
    is_sent_with_container = _sent_with_container(root)

    records = list[FileRecord]()
    for path in sorted(paths):
        if path.startswith(KERNEL_FS_PREFIXES) or is_sent_with_container(path):
            continue
        # A deleted file can't be opened, and needs no check: criu's images will have its bytes.
        with suppress(OSError), open_path(path, root) as file:
            blank_record = FileRecord(id=len(records), path=path, flags=os.O_RDONLY, pos=0, size=0, mode=0)
            record = with_stat(blank_record, file.stat)
            if stat.S_ISREG(record.mode):
                records.append(replace(record, build_id=build_id(file.path)))

    # A migration sends the temporary files and our own binaries that a take would copy after its pause.
    paths_to_send = {record.path for record in copied_after_pause(with_tmpdirs(records, tmpdirs))}
    return [
        replace(record, carried=_WILL_BE_SENT) if record.path in paths_to_send else record
        for record in add_digests(CapturedFiles(records, carried={}), root)
    ]


def compare(records: Sequence[FileRecord], root: Root) -> Iterator[Finding]:
    """Yield a refusal for each of the files from :func:`describe` that is missing or different here."""
    if isinstance(root, ContainerRoot):
        moved = projected_volumes.new_paths((record.path for record in records), root)
        records = [replace(record, path=moved.get(record.path, record.path)) for record in records]
    what = "a file that the job reads is missing or different on the destination"
    for decision in decide_all(records, FilePolicy.REWIND, root=root):
        if decision.act is FileAction.REFUSE and not _is_sent_as_small_input(decision.record, root):
            evidence = f"{decision.record.path}: {decision.why}"
            exists_here = bool(decision.inode)
            code = "file-differs" if exists_here else "file-missing"
            fix = "copy the file to the destination with its timestamps (`rsync -a`)"
            yield refusal(code, what, evidence, DRIVER_FIX if is_driver(decision.record.path) else fix)


def _is_sent_as_small_input(record: FileRecord, root: Root) -> bool:
    """Return whether the migration will probably send a copy of this file that the job can go on with."""
    if not small_inputs.is_small_input(record):
        return False
    if OLD_COPY.fullmatch(record.path):  # the job already reads a copy, which an earlier restore has made
        return True
    # The job's start is not known here. With `began=0`, any file that has grown counts as one that the job
    # follows, as `tail -f` does, and for which a copy won't do.
    return small_inputs.copy_will_do(record, inspect_file(record, root), began=0)


def _sent_with_container(root: Root) -> Callable[[str], bool]:
    """Return a test for the paths that a container's migration sends: what the container has written, and our
    libraries in the folder of cw-standby.
    """
    if not isinstance(root, ContainerRoot):
        return lambda _: False
    container_areas = areas.of_container(root)

    def is_sent(path: str) -> bool:
        if PurePosixPath(path).name in STORED_LIBRARIES:
            return True
        if not container_areas.is_stored(path):
            return False
        if root.upper is None or areas.innermost(path, container_areas.points) != "/":
            return True
        # In an overlay root, the container has written only what is in the upper layer.
        return exists(path, root.upper)

    return is_sent
