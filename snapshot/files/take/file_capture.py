"""How a take learns what the files of a job contain at the instant of its snapshot.

    at_stop     in the pause: copies what the job could change a moment later
    soon_after  before the pages are stored: copies what will be gone with this machine, hashes growing files
    after_go    later: digests the rest

A file's content is known by a copy that the snapshot carries, by its build-id (ELF), by a digest, or only by
size and time. Data read after the pause counts only if the file did not change meanwhile.
"""

from __future__ import annotations

import os
import stat
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field, replace
from datetime import timedelta
from functools import partial
from pathlib import Path, PurePosixPath
from typing import Any

from blake3 import blake3

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.files.contents import CarriedBytes, tmpfs_below
from cw_snapshot.snapshot.files.kinds import Kind, draft_kind, kind_of
from cw_snapshot.snapshot.files.records import FileRecord, by_path, is_volatile, lead, leading, with_facts
from cw_snapshot.snapshot.files.take import copy_selection, mtimes
from cw_snapshot.snapshot.files.take.large_files import LargeFiles
from cw_snapshot.snapshot.kernel.access.roots import Root
from cw_snapshot.snapshot.kernel.access.trusted_paths import hold, look

_FULL_DIGEST_BYTES = 64 << 20
"""Files up to this size are digested whole; larger ones are sampled."""
_SAMPLES = 64
_SAMPLE_BYTES = 64 << 10
_PROVEN_TOTAL_BYTES = 1 << 30
"""Of files that are written in place and digested whole, before the pages are read (0.5 s)."""
_VOLATILE_TOTAL_BYTES = 64 << 20
"""Copied after the pause. Enough for unpacked libraries and compiled kernels; data sets stay out."""
_HELD_FILES = 256
"""Each costs a descriptor. The newest are held: those the job is about to delete."""
_READ_BYTES = 1 << 20


class SharedFileMissedError(CwError):
    """{path} could not be copied in the pause, although the job has it mapped: another process replaced it,
    or root may not read it. The snapshot is lost, but the job keeps running.

    Fix: find out which process outside the job changes that file, and start it within the job.
    """

    code = "shared-file-missed"
    exit_code = ExitCode.LOST


class PauseSpentError(CwError):
    """Reading {path} while the job is stopped would make the pause too long; the job keeps running.

    Fix: raise `take --max-pause` (setting `max_pause`), or take with --stop.
    """

    code = "pause-spent"
    exit_code = ExitCode.ABORTED


def digest(path: Path, size: int, *, sampled: bool, valid: Callable[[], bool] = lambda: True) -> str:
    """Digest of the first `size` bytes, or of samples of them; empty when the file can't be read that far.

    :param valid: asked after each block; the digest is empty once it says no.
    """
    if sampled and size >= _SAMPLE_BYTES:
        step = (size - _SAMPLE_BYTES) // (_SAMPLES - 1)
        spans = [(index * step, _SAMPLE_BYTES) for index in range(_SAMPLES)]
    else:
        spans = [(at, min(_READ_BYTES, size - at)) for at in range(0, size, _READ_BYTES)]
    hasher = blake3()
    try:
        with path.open("rb") as file:
            for at, count in spans:
                file.seek(at)
                if len(block := file.read(count)) < count or not valid():
                    return ""
                hasher.update(block)
    except OSError:
        return ""
    return hasher.hexdigest()


@dataclass(frozen=True, slots=True)
class StopEvidence:
    """What is known of the files so far."""

    records: list[FileRecord]
    carried: dict[str, CarriedBytes]
    """The bytes of the carried files, by stream name."""
    held: dict[str, Path] = field(default_factory=dict)
    """Paths that lead to the volatile files of the stop, even once the job has deleted them."""


def carried_later(records: Iterable[FileRecord]) -> list[FileRecord]:
    """The volatile files to copy after the pause. The newest come first: those the job made itself."""
    wanted = [
        r
        for r in leading(records)
        if (is_volatile(r.path) or r.our_launcher) and not r.carried and r.times_tell
    ]
    return copy_selection.within(
        sorted(wanted, key=lambda r: (not r.our_launcher, r.append, -r.mtime_ns)), _VOLATILE_TOTAL_BYTES
    )


def _unlimited() -> timedelta:
    return timedelta.max


def at_stop(
    found: Sequence[FileRecord],
    root: Root,
    mapped: Collection[str],
    left: Callable[[], timedelta] = _unlimited,
    large: LargeFiles | None = None,
    holding: ExitStack | None = None,
) -> StopEvidence:
    """Inspect the files while the job is stopped.

    :param root: our path to the job's file system root.
    :param mapped: files that are mapped shared and writable.
    :param left: returns the time left in the pause.
    :param large: chooses the large files to copy; without it, none is.
    :param holding: keeps :attr:`StopEvidence.held` valid.
    :raises PauseSpentError: reading would make the pause too long.
    """
    groups = by_path(replace(r, mapped=True) if r.path in mapped else r for r in found)
    for path, group in groups.items():
        if lead(group).writable or not group[0].build_id:  # a library can wait
            groups[path] = _looked_at(group, root)
    evidence, large = StopEvidence([], {}), large or LargeFiles(root)
    records, in_memory = _inspected(groups), tmpfs_below(root)
    for record in copy_selection.small(records, in_memory) + large.choose(records, in_memory):
        in_time = partial(_in_time, left, record.path)
        in_time()
        with suppress(OSError), hold(record.path, root) as file:  # on NFS root may be nobody
            if record.is_file(file.stat):
                data = CarriedBytes.read(
                    file.path, record.size, in_time, buffer=large.buffer_for(record.path)
                )
                groups[record.path] = _carry(groups[record.path], data, evidence.carried)
    now = time.time_ns()
    for record in (r for r in leading(_inspected(groups)) if r.in_place and not r.carried):
        protected = not record.mapped or (record.dev, record.ino, record.mtime_ns) in large.protected
        if protected and mtimes.is_past(record.mtime_ns, now):
            _note(groups, record, settled=True)
    if holding is not None:
        for record in carried_later(_inspected(groups))[:_HELD_FILES]:
            with suppress(OSError), hold(record.path, root) as file:
                holding.callback(os.close, fd := os.dup(file.fd))
                evidence.held[record.path] = Path(f"/proc/self/fd/{fd}")
    return replace(evidence, records=_all(groups))


def _inspected(groups: dict[str, list[FileRecord]]) -> list[FileRecord]:
    """Without the libraries, which are most of a job's files."""
    return [record for group in groups.values() if group[0].ino for record in group]


def _note(groups: dict[str, list[FileRecord]], record: FileRecord, **facts: Any) -> None:
    groups[record.path] = [replace(r, **facts) for r in groups[record.path]]


def _in_time(left: Callable[[], timedelta], path: str) -> None:
    if not left():
        raise PauseSpentError(path=path)


def _all(groups: dict[str, list[FileRecord]]) -> list[FileRecord]:
    return [record for group in groups.values() for record in group]


def _carry(group: list[FileRecord], data: CarriedBytes, carried: dict[str, CarriedBytes]) -> list[FileRecord]:
    stream = f"file/{len(carried)}"
    carried[stream] = data
    return [replace(record, carried=stream) for record in group]


def _looked_at(group: list[FileRecord], root: Root) -> list[FileRecord]:
    try:
        now = look(group[0].path, root)
    except OSError:
        return group
    return [with_facts(record, now) for record in group] if stat.S_ISREG(now.st_mode) else group


def soon_after(
    evidence: StopEvidence,
    root: Root,
    *,
    outputs: Collection[str] = (),
    began: float = 0.0,
    goes_on: bool = True,
) -> StopEvidence:
    """Read what the job is likely to delete, rename or extend soon.

    :param outputs: where the root's stdout and stderr go.
    :param began: the job's start, in seconds since 1970. It has never stored to a file that is older.
    :param goes_on: the job keeps running after the take.
    :raises SharedFileMissedError: a mapped file on a tmpfs was not carried.
    """
    groups, carried = by_path(evidence.records), dict(evidence.carried)
    in_memory = tmpfs_below(root)
    for path, known in groups.items():
        groups[path] = known if known[0].ino else _looked_at(known, root)
        if (record := lead(groups[path])).in_place and not record.carried:
            if record.mapped and record.dev in in_memory:
                raise SharedFileMissedError(path=path)
            if not goes_on or mtimes.is_past(record.mtime_ns, int(began * mtimes.SECOND)):
                _note(groups, record, settled=True)
    _carry_volatile(groups, root, carried, evidence.held)
    growing = []
    for record in (r for r in leading(_all(groups)) if r.writable and not (r.mapped or r.carried)):
        kind = kind_of(record, paths=groups, outputs=outputs, sqlite=False, locked=())
        if kind is Kind.LOG or not record.in_place:
            sampled = not draft_kind(record)  # two checkpoints may differ in a few bytes
            if content := _digest_of_head(record, root, sampled=sampled, unchanged=False):
                _note(groups, record, digest=content, sampled=sampled)
        elif record.settled and kind is not Kind.DATABASE and record.mtime_ns / 1e9 >= began:
            growing.append(record)
    # The job's next write ends the chance of a proof, so the small ones go first.
    for record in copy_selection.within(sorted(growing, key=lambda r: r.size), _PROVEN_TOTAL_BYTES):
        _note(groups, record, digest=_digest_of_head(record, root, sampled=False, unchanged=True))
    return StopEvidence(_all(groups), carried)


def _carry_volatile(
    groups: dict[str, list[FileRecord]],
    root: Root,
    carried: dict[str, CarriedBytes],
    held: Mapping[str, Path],
) -> None:
    for record in carried_later(_all(groups)):
        with suppress(OSError), ExitStack() as stack:
            path = held.get(record.path) or stack.enter_context(hold(record.path, root)).path
            if _unchanged(record, path):
                data = CarriedBytes.read(path, record.size)
                if _unchanged(record, path):
                    groups[record.path] = _carry(groups[record.path], data, carried)


def since(earlier: Iterable[FileRecord], evidence: StopEvidence, root: Root) -> StopEvidence:
    """Complete :func:`at_stop` within the pause of a move, without hashing anything.

    :param earlier: complete records of the pre-copy. Those of unchanged read-only files still hold.
    """
    known = {record.path: record for record in leading(earlier) if not record.writable}
    groups, carried, same = {}, dict(evidence.carried), list[FileRecord]()
    for path, group in by_path(evidence.records).items():
        now, then = lead(group), known.get(path)
        if then is not None and not now.writable and _version(now) == _version(then):
            same += (replace(then, id=r.id, flags=r.flags, pos=r.pos) for r in group)
        else:
            groups[path] = group if now.ino else _looked_at(group, root)
    _carry_volatile(groups, root, carried, evidence.held)
    return StopEvidence(same + _all(groups), carried)


def _version(record: FileRecord) -> object:
    return record.size, record.mode, record.build_id or (record.ino, record.mtime_ns)


def _digest_of_head(record: FileRecord, root: Root, *, sampled: bool, unchanged: bool) -> str:
    """Digest the first bytes of the stop's file, under the name that it has now.

    :param unchanged: only while it is as at the stop. Without that, the digest merely distinguishes a
        growing file from a later file of the same name.
    """
    with suppress(OSError), hold(present_name(record, root) or record.path, root) as file:

        def valid() -> bool:
            return not unchanged or _unchanged(record, file.path)

        if record.is_file(file.stat) and valid():
            return digest(file.path, record.size, sampled=sampled, valid=valid)
    return ""


def present_name(record: FileRecord, root: Root) -> str:
    """The path that the record's inode has now, if it is still in its folder; else empty. Device numbers are
    not compared: a shared file system has a different one on each node."""
    with suppress(OSError):
        if look(record.path, root).st_ino == record.ino:
            return record.path
    parent = PurePosixPath(record.path).parent
    with suppress(OSError), hold(str(parent), root) as folder, os.scandir(folder.path) as entries:
        return next((str(parent / entry.name) for entry in entries if entry.inode() == record.ino), "")
    return ""


def after_go(evidence: StopEvidence, root: Root) -> list[FileRecord]:
    """Complete the records with digests."""
    groups = by_path(evidence.records)
    for path, group in groups.items():
        record = lead(group)
        content, sampled = "", not record.carried and record.size > _FULL_DIGEST_BYTES
        if record.carried:
            content = evidence.carried[record.carried].digest()
        elif not record.build_id and record.times_tell and (record.sampled or not record.digest):
            content = _digest_of_head(record, root, sampled=sampled, unchanged=True)
        if content:
            groups[path] = [replace(r, digest=content, sampled=sampled) for r in group]
    return _all(groups)


def _unchanged(record: FileRecord, held: Path) -> bool:
    now = held.stat()
    return record.is_file(now) and (now.st_size, now.st_mtime_ns) == (record.size, record.mtime_ns)
