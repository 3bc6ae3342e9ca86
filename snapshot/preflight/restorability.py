"""Finds, during a take, which of the job's files would prevent the snapshot's restore.

The checks that a restore makes of the job's files are run twice: against this machine as it is, and as if
/tmp, /run and /dev/shm were empty, as on another node. What the job has written since its pause is not
reported, nor are the ports and sockets that it still holds.

Each file comes as a `FileRecord`. Three of its fields decide most cases:

- `carried`: the snapshot stores a copy of the file, under this name.
- `volatile`: the file is in a temporary folder, so no other node has it.
- `mapped`: the job has mapped it shared and writable. The parameters called `mapped` that hold paths are
  wider: they list files with any kind of mapping.

Start at :func:`findings`. :func:`predicted_findings` runs it without a take, on records built from /proc.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from cw_snapshot.snapshot.containers.namespaces import root_of
from cw_snapshot.snapshot.criu.binary import Criu
from cw_snapshot.snapshot.files import databases
from cw_snapshot.snapshot.files.container.changes_format import SET_ID
from cw_snapshot.snapshot.files.kinds import FileKind, is_checkpoint_folder, kind_of
from cw_snapshot.snapshot.files.records import (
    FileRecord,
    primary_records,
)
from cw_snapshot.snapshot.files.restore import missing_paths
from cw_snapshot.snapshot.files.restore.comparison import inspect_file, outputs_of
from cw_snapshot.snapshot.files.restore.rules import CurrentFile, FileAction, FilePolicy, decide
from cw_snapshot.snapshot.files.special import event_losses, ghosts
from cw_snapshot.snapshot.files.take import own_inputs
from cw_snapshot.snapshot.files.take.at_rest import FilesAtRest
from cw_snapshot.snapshot.files.take.own_inputs import OwnInputs
from cw_snapshot.snapshot.files.take.required_paths import RequiredPath
from cw_snapshot.snapshot.files.temporary.take import TemporaryFiles
from cw_snapshot.snapshot.findings import (
    DATABASE,
    HALF_WRITTEN,
    LEFT_BEHIND,
    NOT_RESTORABLE,
    Finding,
    Severity,
)
from cw_snapshot.snapshot.images.metadata import describe, platform_info
from cw_snapshot.snapshot.kernel.access.roots import ContainerRoot, Root
from cw_snapshot.snapshot.kernel.access.trusted_paths import ForeignLinkError, open_path, stat_path
from cw_snapshot.snapshot.kernel.tree import Tree, root_folder
from cw_snapshot.snapshot.preflight import access_findings, live_files
from cw_snapshot.snapshot.preflight.machine.machine_checks import check_forced_writes
from cw_snapshot.snapshot.runtimes import lookup

_IDLE_SQLITE = f"{DATABASE}:idle"
"""The key under which the text of the warning about an open but idle SQLite database is kept. Users see the
finding code `database`.
"""
NEEDS_NODE = "needs-node"
"""The variant of a `LEFT_BEHIND` warning about a path without which another node refuses the restore."""
_NEEDED_TEMPORARY = f"{LEFT_BEHIND}:{NEEDS_NODE}"

_WARNINGS = {
    NOT_RESTORABLE: (
        "a restore of this snapshot would be refused, even on this machine",
        "put the file back as it was, or take again when no other process changes the file",
    ),
    LEFT_BEHIND: (
        "the snapshot lacks files in /tmp, /run, /dev/shm or TMPDIR. No other node has these files, and a "
        "reboot removes them",
        "if the job needs them, keep them on a shared file system or copy them before a restore",
    ),
    "own-inputs": (
        "the snapshot lacks a checkpoint or another file that the job has made or fetched and still reads: "
        "a restore needs the file at this path",
        "a take stores 512 MiB of such files. If the job will delete the file, use smaller shards, or load "
        "the checkpoint without mmap",
    ),
    DATABASE: (
        "the job has a database open: a restore is refused once the database has changed",
        "take it with --stop",
    ),
    _IDLE_SQLITE: (
        "the job has a SQLite database open: once the database has changed, a restore needs `--files keep`",
        "if the job must not repeat transactions, take it with --stop",
    ),
    "written-in-place": (
        "the job can overwrite a file that is too large to copy: the snapshot may be good only until that "
        "file changes",
        "raise `take --carry-size` (setting `carry_size`) above the size of such files, or take with --stop",
    ),
    "large-output": (
        "the job is writing a file that is too large to copy: a restore needs the file at this path",
        "if the job will move or replace the file, raise `take --carry-size` (setting `carry_size`)",
    ),
    HALF_WRITTEN: (
        "the job is in the middle of a save that the snapshot can't copy: a restore may be refused once "
        "the job has finished that save",
        "take again after the save, as a policy does, and keep an older snapshot until then; for a single "
        "file, raise `take --carry-size` (setting `carry_size`)",
    ),
}


def findings(
    files: Sequence[FileRecord],
    places: Sequence[RequiredPath],
    root: Root,
    job: describe.RootProcessInfo,
    locked: Collection[str],
    *,
    goes_on: bool,
    mapped: Collection[str] = (),
) -> list[Finding]:
    """Return warnings about the files and folders that may keep a snapshot from being restored.

    :param places: the folders, FIFOs and socket paths that a restore needs.
    :param root: our path to the job's file system root.
    :param locked: the files that the job has locked.
    :param goes_on: the job keeps running after the take.
    :param mapped: the files that the job has mapped.
    """
    paths = {record.path for record in files}
    outputs = outputs_of(job.stdio)
    # Each problem is a key of _WARNINGS, with its evidence.
    problems = list[tuple[str, str]]()
    for record in primary_records(files):
        current = inspect_file(replace(record, digest=""), root)  # it was digested a moment ago
        kind = kind_of(
            record, paths=paths, outputs=outputs, sqlite=current.sqlite, hdf5=current.hdf5, locked=locked
        )
        only_read = _is_only_read(record, kind, files, job)
        problems += _check_file(record, current, kind, root, goes_on=goes_on, only_read=only_read)
        if goes_on and _may_be_deleted(record, job, mapped):
            problems.append(("own-inputs", f"{record.path}, {record.size} bytes"))
    problems += _check_places(places, root)
    return [_warning(key, evidence) for key, evidence in problems]


def _check_places(places: Sequence[RequiredPath], root: Root) -> Iterator[tuple[str, str]]:
    """As :func:`_check_file`, for the folders, FIFOs and socket paths that a restore needs."""
    for place in places:
        # If the take has listed a temporary folder in the pause, it has warned of the missing files already.
        if not place.volatile or place.listed:
            continue
        is_needed = _is_refused_if_missing(place)
        if place.entries or is_needed:
            yield _NEEDED_TEMPORARY if is_needed else LEFT_BEHIND, f"{place.entries} file(s) in {place.path}"
    for place in places:
        try:
            stat_path(place.path, root)
        except ForeignLinkError as error:
            yield NOT_RESTORABLE, f"{place.path}: {error.strerror}"
        except OSError:  # what the running job removes, a restore recreates or reports
            continue


def _warning(key: str, evidence: str) -> Finding:
    if key == _NEEDED_TEMPORARY:
        return replace(_warning(LEFT_BEHIND, evidence), variant=NEEDS_NODE)
    code, _, _ = key.partition(":")
    what, fix = _WARNINGS[key]
    return Finding(code, Severity.WARNING, what, evidence, fix)


def _is_only_read(
    record: FileRecord, kind: FileKind, files: Sequence[FileRecord], job: describe.RootProcessInfo
) -> bool:
    """Return whether a file needs no warning about later writes, even if it is open for writing."""
    if kind is FileKind.LOCK_TABLE:
        return True
    if kind in (FileKind.DATABASE, FileKind.IDLE_SQLITE):
        return not databases.is_written(record, files, job.began)
    # A mapped file that has not changed since the job began is taken for a data set.
    is_data_set = record.mapped and record.mtime_ns / 1e9 < job.began
    return is_data_set and kind is FileKind.PLAIN


def _is_refused_if_missing(place: RequiredPath) -> bool:
    action, *_ = missing_paths.decide(place, None)
    return action is FileAction.REFUSE


def _may_be_deleted(record: FileRecord, job: describe.RootProcessInfo, mapped: Collection[str]) -> bool:
    """Return whether the snapshot lacks an input that the job is likely to delete."""
    if record.carried or record.volatile:  # a temporary file has a warning of its own
        return False
    # A job reads the shards of a data set once, and then deletes them. But it keeps a cache that it has
    # mapped, such as that of `datasets.map`.
    is_cache = record.path in mapped and not own_inputs.is_checkpoint_file(record.path)
    return not is_cache and OwnInputs(job.uid, job.began).includes(record)


def _check_file(
    record: FileRecord, current: CurrentFile, kind: FileKind, root: Root, *, goes_on: bool, only_read: bool
) -> Iterator[tuple[str, str]]:
    """Yield a (finding code, evidence text) pair for each reason why one of the job's open files may keep its
    snapshot from being restored.
    """
    # First, a restore on this machine as it is. A written file is not compared if the job has run on since
    # the pause, or if the snapshot has a copy.
    is_written = record.writable and current.exists
    may_differ = is_written and (goes_on or record.carried)
    if not may_differ:
        if current.mtime_ns != record.mtime_ns:
            current = inspect_file(record, root)
        if record.carried and not record.writable:  # the restore recreates the folder of an input
            current = replace(current, folder_gone=False)
        decision = decide(record, current, FilePolicy.REWIND, kind)
        if decision.act is FileAction.REFUSE:
            yield NOT_RESTORABLE, f"{record.path}: {decision.why}"
            return

    # Then a restore on a node that lacks the temporary files.
    if record.volatile:
        decision = decide(record, CurrentFile(exists=False), FilePolicy.REFUSE, kind)
        if decision.act is FileAction.REFUSE:
            yield _NEEDED_TEMPORARY, f"{record.path}, {record.size} bytes"

    will_be_written = goes_on and record.writable and not only_read
    if will_be_written:
        yield from _check_later_writes(record, current, kind)


def _check_later_writes(
    record: FileRecord, current: CurrentFile, kind: FileKind
) -> Iterator[tuple[str, str]]:
    """As :func:`_check_file`, for what the job will write to a file after the take."""
    # A restore can undo later writes if it has a copy of the file, or only needs to cut off its end.
    can_be_rewound = record.carried or record.append
    if kind is FileKind.DATABASE:
        yield DATABASE, record.path
    elif kind is FileKind.IDLE_SQLITE:
        yield _IDLE_SQLITE, record.path
    elif _is_being_saved(record, kind):
        yield HALF_WRITTEN, f"{record.path}, {record.size} bytes"
    elif kind is not FileKind.PLAIN or can_be_rewound:
        return
    elif not record.in_place:
        yield "large-output", f"{record.path}, {record.size} bytes"
    else:
        yield "written-in-place", f"{record.path}, {record.size} bytes{_restore_hint(record, current)}"


def _is_being_saved(record: FileRecord, kind: FileKind) -> bool:
    """Return whether a written file is part of a save that the snapshot does not hold whole."""
    if kind is FileKind.TEMPORARY and not record.carried:
        return True
    is_appended_or_mapped = record.append or record.mapped
    if kind in (FileKind.PLAIN, FileKind.TEMPORARY) and not is_appended_or_mapped:
        # A job deletes old checkpoint folders, including the files there that it has already closed.
        return any(is_checkpoint_folder(str(folder)) for folder in Path(record.path).parents[:3])
    return kind is FileKind.IN_TEMPORARY_FOLDER


def _restore_hint(record: FileRecord, current: CurrentFile) -> str:
    """Return a clause to append to the warning about a file that the job overwrites in place and the snapshot
    does not store. It says that appending is harmless, or that only `restore --files keep` would accept the
    file, or is "".
    """
    if record.digest and not record.sampled:
        return "; appending to the file does no harm"
    if not record.mtime_is_reliable or current.mtime_ns != record.mtime_ns:
        return "; the file is being written, so only `restore --files keep` would accept it"
    return ""


def check_container_files(held: Sequence[FileRecord]) -> list[Finding]:
    """Warn about setuid or setgid files that the job has open and that were written inside its container. A
    restore recreates them without that bit, and criu then fails because their mode differs.
    """
    what, _ = _WARNINGS[NOT_RESTORABLE]
    fix = "put the file into the image, or clear the bit with `chmod ug-s`"
    lines = [
        f"{record.path}: it would lose its setuid or setgid bit"
        for record in primary_records(held)
        if record.mode & SET_ID
    ]
    return [Finding(NOT_RESTORABLE, Severity.WARNING, what, line, fix) for line in lines]


def check_deleted_files(images: Path, root: ContainerRoot) -> list[Finding]:
    """Warn about files that the job has open on a read-only volume of its container, and that were deleted or
    replaced from outside. A restore would fail, because criu would have to recreate them on that volume.
    """
    what, _ = _WARNINGS[NOT_RESTORABLE]
    fix = "start the job again, and don't replace files that it has open"
    warnings = []
    for ghost in ghosts.temporary_names(images, root):
        with suppress(OSError), open_path(ghost.parent, root) as folder:
            if os.fstatvfs(folder.fd).f_flag & os.ST_RDONLY:
                line = f"{str(ghost).rpartition('.cr.')[0]}: it was deleted from a read-only mount"
                warnings.append(Finding(NOT_RESTORABLE, Severity.WARNING, what, line, fix))
    return warnings


def check_machine(criu: Criu) -> list[Finding]:
    """Return why this machine could not restore its own snapshot. These are only warnings, since another node
    may be able to.
    """
    incompatibilities = platform_info.check_compatibility(platform_info.describe_machine(criu), criu)
    warnings = [replace(finding, severity=Severity.WARNING) for finding in incompatibilities]
    # A site boots all its nodes alike, so this one keeps `take --stop` from ending the job.
    forced_writes = check_forced_writes()
    if forced_writes.severity is not Severity.OK:
        warnings.append(replace(forced_writes, code=NOT_RESTORABLE, severity=Severity.WARNING))
    return warnings


def predicted_findings(tree: Tree, *, goes_on: bool, carry_size: int = 0) -> list[Finding]:
    """Predict a take's warnings about files that may keep its snapshot from being restored, as far as /proc
    shows them. Nothing is stopped.
    """
    container = lookup.of_pid(tree.root.pid)
    job = describe.root_process_info(tree.root)
    root = root_of(tree.root.pid, container) if container else root_folder(tree.root.pid)
    live = live_files.read(tree)
    warnings = access_findings.findings(live.files, {place.path: os.X_OK for place in live.places}, root, job)

    pids = [member.pid for member in tree.living]
    temporary = TemporaryFiles(root, pids, job.uid, job.began, job.shared_folders, FilesAtRest())
    temporary.survey(pids, {record.path for record in live.files})
    files, places = live_files.as_taken(live, root, job, temporary, carry_size)
    warnings += (
        findings(files, places, root, job, live.locked, goes_on=goes_on, mapped=live.mapped)
        + temporary.findings
    )
    warnings += event_losses.predicted(tree.living)
    # A running job keeps changing its files, so a mismatch now says nothing about its snapshot.
    return [finding for finding in warnings if finding.code != NOT_RESTORABLE]
