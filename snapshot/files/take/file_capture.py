"""Captures what a job's open and mapped files contain at the instant of its snapshot.

A restore needs a copy of a file to put it back, and a digest to tell whether it has changed. The pause must
be short, so a take has three steps. A file gets the first of these treatments that fits it:

1. :func:`capture_in_pause` copies the files that the job can write: all on a tmpfs, and others within size
   limits (:mod:`.copy_selection`). It also copies those of step 2 that are on a tmpfs, where no mtime can
   prove a later copy current.
2. :func:`capture_after_pause` runs right after the pause.
   - It copies what may be gone at a restore: our own binaries, temporary files, and read-only files that the
     job may delete (its "own inputs", :mod:`.own_inputs`).
   - It hashes what the job has written so far to its other output files.
3. :func:`add_digests` hashes the remaining files at the end of the take, large ones by samples. It skips
   programs and libraries, which their ELF build-id identifies. It also hashes the copies, and repeats the
   sampled hashes of step 2 for files that are still unchanged.

Data that is read after the pause counts only if the job has not overwritten it meanwhile. A file that gets no
treatment is known only by its size and mtime. A migration's pause has :func:`complete_from_precopy` in place
of steps 2 and 3.

The results go into each file's :class:`FileRecord`. Its `carried` names the copy, and is empty without one.
A file that the job may overwrite (`in_place`) is marked `settled` if every later write must show in its mtime
(:mod:`.mtimes`).
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field, replace
from datetime import timedelta
from functools import partial
from pathlib import Path, PurePosixPath

from blake3 import blake3

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.errors.handling import Blame, Retry
from cw_snapshot.snapshot.files.contents import FileContents, tmpfs_below
from cw_snapshot.snapshot.files.kinds import FileKind, kind_of, temporary_kind
from cw_snapshot.snapshot.files.records import FileRecord, group_by_path, primary_record, primary_records
from cw_snapshot.snapshot.files.take import copy_selection, mtimes
from cw_snapshot.snapshot.files.take.file_table import FileTable
from cw_snapshot.snapshot.files.take.large_files import LargeFiles
from cw_snapshot.snapshot.files.take.own_inputs import OwnInputs
from cw_snapshot.snapshot.kernel.access.roots import Root
from cw_snapshot.snapshot.kernel.access.trusted_paths import open_path, stat_path

FULL_DIGEST_BYTES = 64 << 20
"""The size up to which a take hashes all of a job's file. Of a larger file it hashes only samples."""
_SAMPLES = 64
_SAMPLE_BYTES = 64 << 10
_OVERWRITABLE_TOTAL_BYTES = 1 << 30
"""The limit on the total size of the files that the job may overwrite and that a take hashes whole right
after the pause, before it reads the job's memory. Hashing this much takes 0.5 s.
"""
_VOLATILE_TOTAL_BYTES = 64 << 20
"""The limit on the total size of the files in /tmp, /run and /dev/shm that are copied after the pause. It is
enough for unpacked libraries and compiled kernels; data sets stay out.
"""
_HELD_FILES = 256
"""How many of the files that are copied after the pause a take opens in the pause, so that it can copy them
even if the job deletes them. The newest are chosen, since the job is most likely to delete those.
"""
_READ_BYTES = 1 << 20


class SharedFileMissedError(CwError):
    """The job has {path} mapped into its memory, and the take could not copy that file in the pause. Either
    another process replaced the file, or root may not read it. The snapshot is lost, but the job keeps
    running.

    Fix: check that root can read the file. If a process outside the job replaces the file, start that process
    as part of the job.
    """

    code = "shared-file-missed"
    exit_code = ExitCode.LOST
    retry = Retry.AT_ONCE
    blames = Blame.JOB


class PauseSpentError(CwError):
    """Reading {path} while the job is stopped would make the pause too long; the job keeps running.

    Fix: raise `take --max-pause` (setting `max_pause`), or take with --stop.
    """

    code = "pause-spent"
    exit_code = ExitCode.ABORTED


def digest(path: Path, size: int, *, sampled: bool, valid: Callable[[], bool] = lambda: True) -> str:
    """Return the BLAKE3 hash of a file's first `size` bytes, or of samples of them; "" if the file can't be
    read that far.

    :param valid: called after each block to ask whether the file is still unchanged; if not, the result is
        "".
    """
    if sampled and size >= _SAMPLE_BYTES:
        step = (size - _SAMPLE_BYTES) // (_SAMPLES - 1)
        spans = [(index * step, _SAMPLE_BYTES) for index in range(_SAMPLES)]
    else:
        spans = [(offset, min(_READ_BYTES, size - offset)) for offset in range(0, size, _READ_BYTES)]
    hasher = blake3()
    try:
        with path.open("rb") as file:
            for offset, count in spans:
                file.seek(offset)
                block = file.read(count)
                if len(block) < count or not valid():
                    return ""
                hasher.update(block)
    except OSError:
        return ""
    return hasher.hexdigest()


@dataclass(frozen=True, slots=True)
class CapturedFiles:
    """The records and copies of a job's files that a take has captured so far."""

    records: list[FileRecord]
    carried: dict[str, FileContents]
    """The contents of the files that the snapshot stores, by the name under which each is stored, such as
    `file/3`.
    """
    held: dict[str, Path] = field(default_factory=dict)
    """Maps the path of each file that the take will copy after the pause to a path in /proc/self/fd that
    leads to it, even after the job has deleted the file.
    """


def copied_after_pause(records: Sequence[FileRecord], inputs: OwnInputs | None = None) -> list[FileRecord]:
    """Choose the files to copy after the pause, among those that have no copy yet.

    Our own binaries and the temporary (`volatile`) files share one size limit, in this order:

    1. our own binaries;
    2. temporary files that are not open for appending;
    3. those that are, since a restore can do without their copies.

    Within each group the newest come first, since the job has probably made those itself.

    :param inputs: chooses further files, the job's own inputs, within a limit of its own; None for none.
    """
    candidates = []
    for record in primary_records(records):
        is_only_on_this_node = record.volatile or record.is_own_binary
        if not is_only_on_this_node or record.carried:
            continue
        # A copy after the pause is valid only if the mtime proves that the file has not changed since.
        if record.mtime_is_reliable:
            candidates.append(record)
    candidates.sort(key=lambda record: (not record.is_own_binary, record.append, -record.mtime_ns))
    volatile = copy_selection.within_budget(candidates, _VOLATILE_TOTAL_BYTES)
    chosen = {record.path for record in volatile}
    others = (record for record in records if not record.is_own_binary and record.path not in chosen)
    return volatile + (inputs.to_copy(others) if inputs else [])


def _unlimited() -> timedelta:
    return timedelta.max


def capture_in_pause(
    job_files: Sequence[FileRecord],
    root: Root,
    mapped: Collection[str],
    left: Callable[[], timedelta] = _unlimited,
    large: LargeFiles | None = None,
    holding: ExitStack | None = None,
    inputs: OwnInputs | None = None,
) -> CapturedFiles:
    """Inspect the job's files while it is stopped, and copy those that it could change once it resumes.

    :param root: our path to the job's file system root.
    :param mapped: files that are mapped shared and writable.
    :param left: returns the time left in the pause.
    :param large: chooses the large files to copy; without it, none is.
    :param holding: owns the descriptors that we keep open to copy files after the pause; without it, none is
        kept open.
    :param inputs: as for :func:`copied_after_pause`.
    :raises PauseSpentError: reading would make the pause too long.
    """
    files = FileTable(
        replace(record, mapped=True) if record.path in mapped else record for record in job_files
    )
    for record in files.primaries():
        # A read-only library is identified by its build-id, so its stat(2) can wait until after the pause.
        if record.writable or not files.has_build_id(record.path):
            files.add_stat(record.path, root)

    large = large or LargeFiles(root)
    records = files.records_with_stat()
    tmpfs_devices = tmpfs_below(root)
    to_copy = copy_selection.small_files(records, tmpfs_devices) + large.choose(records, tmpfs_devices)
    written = {record.path for record in records if record.writable}
    read_only = [record for record in records if record.path not in written]
    if any(record.dev in tmpfs_devices for record in read_only):
        vanishing = copied_after_pause(read_only, inputs)
        to_copy += [record for record in vanishing if _may_change_unnoticed(record, tmpfs_devices)]
    for record in to_copy:
        check_deadline = partial(_check_deadline, left, record.path)
        check_deadline()
        with suppress(OSError), open_path(record.path, root) as file:  # on NFS root may be nobody
            if record.is_same_file(file.stat):
                contents = FileContents.read(
                    file.path, record.size, check_deadline, buffer=large.buffer_for(record.path)
                )
                files.add_copy(record.path, contents)

    _mark_settled(files, large)
    held = {}
    if holding is not None:
        # The job may delete these files as soon as it resumes.
        to_copy_later = copied_after_pause(files.records_with_stat(), inputs)[:_HELD_FILES]
        held = _hold_open(to_copy_later, root, holding)
    return CapturedFiles(files.records(), files.copies, held)


def _may_change_unnoticed(record: FileRecord, tmpfs_devices: Collection[int]) -> bool:
    """On a tmpfs, a write through a mapping need not set the mtime. Nobody writes so to a loaded library."""
    return record.dev in tmpfs_devices and not (record.build_id or record.is_own_binary)


def _mark_settled(files: FileTable, large: LargeFiles) -> None:
    """Of the files that the job may overwrite and that have no copy, mark those whose mtime will show it."""
    now_ns = time.time_ns()
    for record in primary_records(files.records_with_stat()):
        if not record.in_place or record.carried:
            continue
        # A write through a mapping sets the mtime only if the file's pages are write-protected.
        writes_set_mtime = not record.mapped or (record.dev, record.ino, record.mtime_ns) in large.protected
        if writes_set_mtime and mtimes.is_past(record.mtime_ns, now_ns):
            files.update(record.path, settled=True)


def _hold_open(records: Iterable[FileRecord], root: Root, holding: ExitStack) -> dict[str, Path]:
    """Keep these files open until `holding` closes, and map the path of each to our path in /proc/self/fd."""
    fd_paths = {}
    for record in records:
        with suppress(OSError), open_path(record.path, root) as file:
            fd = os.dup(file.fd)
            holding.callback(os.close, fd)
            fd_paths[record.path] = Path(f"/proc/self/fd/{fd}")
    return fd_paths


def _check_deadline(left: Callable[[], timedelta], path: str) -> None:
    if not left():
        raise PauseSpentError(path=path)


def _hash_outputs(files: FileTable, root: Root, outputs: Collection[str], began: float) -> None:
    """Record a digest of what the job has written so far to the unmapped files that have no copy.

    A log, or a file that only grows, is hashed even if the job has extended it since the pause. A file that
    the job may overwrite is hashed only while its mtime proves it unchanged.
    """
    overwritable = []
    for record in files.primaries():
        is_unstored_output = record.writable and not record.mapped and not record.carried
        if not is_unstored_output:
            continue
        kind = kind_of(record, paths=files.paths, outputs=outputs, sqlite=False, locked=())
        if kind is FileKind.LOG or not record.in_place:
            # A file with a temporary name may be an unfinished checkpoint. It is hashed whole, because two
            # checkpoints may differ in only a few bytes.
            sampled = not temporary_kind(record)
            file_digest = _digest_of_prefix(record, root, sampled=sampled, unchanged=False)
            if file_digest:
                files.update(record.path, digest=file_digest, sampled=sampled)
        elif record.settled and kind is not FileKind.DATABASE:
            job_has_written = record.mtime_ns / 1e9 >= began
            if job_has_written:
                overwritable.append(record)

    # The job's next write makes the digest worthless, so the small ones go first.
    overwritable.sort(key=lambda record: record.size)
    for record in copy_selection.within_budget(overwritable, _OVERWRITABLE_TOTAL_BYTES):
        files.update(record.path, digest=_digest_of_prefix(record, root, sampled=False, unchanged=True))


def capture_after_pause(
    captured: CapturedFiles,
    root: Root,
    *,
    outputs: Collection[str] = (),
    began: float = 0.0,
    goes_on: bool = True,
    inputs: OwnInputs | None = None,
) -> CapturedFiles:
    """Copy or hash the files that the job is likely to delete, rename or extend soon. Call it right after the
    pause.

    :param outputs: where the root process's stdout and stderr go.
    :param began: the job's start, in seconds since 1970. It has not written to a file that is older.
    :param goes_on: the job keeps running after the take.
    :param inputs: as for :func:`copied_after_pause`.
    :raises SharedFileMissedError: a mapped file on a tmpfs was not copied in the pause.
    """
    files = FileTable(captured.records, captured.carried)
    tmpfs_devices = tmpfs_below(root)
    files.add_missing_stats(root)
    for record in files.primaries():
        if record.in_place and not record.carried:
            if record.mapped and record.dev in tmpfs_devices:
                raise SharedFileMissedError(path=record.path)
            # The mtime is reliable if the job will not write again, or has not yet written to the file.
            if not goes_on or mtimes.is_past(record.mtime_ns, int(began * mtimes.SECOND)):
                files.update(record.path, settled=True)
    _copy_vanishing(files, root, captured.held, inputs)
    _hash_outputs(files, root, outputs, began)
    return CapturedFiles(files.records(), files.copies)


def _copy_vanishing(files: FileTable, root: Root, held: Mapping[str, Path], inputs: OwnInputs | None) -> None:
    """Copy the files that :func:`copied_after_pause` chooses, unless they change before or while we read."""
    tmpfs_devices = tmpfs_below(root)
    for record in copied_after_pause(files.records(), inputs):
        if _may_change_unnoticed(record, tmpfs_devices):
            continue
        with suppress(OSError), ExitStack() as stack:
            path = held.get(record.path)
            if path is None:
                path = stack.enter_context(open_path(record.path, root)).path
            if _is_unchanged(record, path):
                contents = FileContents.read(path, record.size)
                if _is_unchanged(record, path):
                    files.add_copy(record.path, contents)


def complete_from_precopy(
    earlier: Iterable[FileRecord], captured: CapturedFiles, root: Root
) -> CapturedFiles:
    """Complete the records of a job's files in a migration's pause, where there is no time to hash. An
    unchanged read-only file keeps the record, with its hash, that was made during the pre-copy. Of the other
    files, those in /tmp, /run and /dev/shm are copied.

    :param earlier: the records of the job's files that were made during the pre-copy.
    """
    precopied = {record.path: record for record in primary_records(earlier) if not record.writable}
    changed_records = []
    unchanged_records = list[FileRecord]()
    for path, group in group_by_path(captured.records).items():
        current = primary_record(group)
        previous = None if current.writable or current.carried else precopied.get(path)
        if previous is not None and _version(current) == _version(previous):
            unchanged_records += (
                replace(previous, id=record.id, flags=record.flags, pos=record.pos) for record in group
            )
        else:
            changed_records += group
    files = FileTable(changed_records, captured.carried)
    files.add_missing_stats(root)
    _copy_vanishing(files, root, captured.held, inputs=None)
    return CapturedFiles(unchanged_records + files.records(), files.copies)


def _version(record: FileRecord) -> object:
    return record.size, record.mode, record.build_id or (record.ino, record.mtime_ns)


def _digest_of_prefix(record: FileRecord, root: Root, *, sampled: bool, unchanged: bool) -> str:
    """Hash the bytes that a file had at the snapshot, following the file if it has been renamed; "" on
    failure.

    :param unchanged: give up if the file's size or mtime has changed since the pause. Pass False for a file
        that keeps growing: its hash then only lets a restore tell it from a later file of the same name.
    """
    with suppress(OSError), open_path(current_name(record, root) or record.path, root) as file:

        def valid() -> bool:
            return _is_unchanged(record, file.path) if unchanged else True

        if record.is_same_file(file.stat) and valid():
            return digest(file.path, record.size, sampled=sampled, valid=valid)
    return ""


def current_name(record: FileRecord, root: Root) -> str:
    """Return the present path of a job's file, which may have been renamed within its folder; "" if it is no
    longer there. The file is recognized by its inode number alone, because a shared file system has a
    different device number on each node.
    """
    with suppress(OSError):
        if stat_path(record.path, root).st_ino == record.ino:
            return record.path
    parent = PurePosixPath(record.path).parent
    with suppress(OSError), open_path(str(parent), root) as folder, os.scandir(folder.path) as entries:
        return next((str(parent / entry.name) for entry in entries if entry.inode() == record.ino), "")
    return ""


def add_digests(captured: CapturedFiles, root: Root) -> list[FileRecord]:
    """At the end of a take, hash those of the job's files that have no build-id and no full hash yet, so that
    a restore can tell whether they have changed. Returns the records of all the job's files.
    """
    files = FileTable(captured.records)
    for record in files.primaries():
        file_digest = ""
        sampled = not record.carried and record.size > FULL_DIGEST_BYTES
        lacks_full_hash = not record.build_id and (record.sampled or not record.digest)
        if record.carried and record.carried not in captured.carried:  # it was hashed while it was streamed
            continue
        if record.carried:
            file_digest = captured.carried[record.carried].digest()
        elif lacks_full_hash and record.mtime_is_reliable:
            file_digest = _digest_of_prefix(record, root, sampled=sampled, unchanged=True)
        if file_digest:
            files.update(record.path, digest=file_digest, sampled=sampled)
    return files.records()


def _is_unchanged(record: FileRecord, file: Path) -> bool:
    file_stat = file.stat()
    if not record.is_same_file(file_stat):
        return False
    return file_stat.st_size == record.size and file_stat.st_mtime_ns == record.mtime_ns
