"""How a take learns what the files of a job contain at the instant of its snapshot.

    at_stop     in the pause: copies what the job could change a moment later
    soon_after  before the pages are stored: copies what will be gone with this machine, samples growing files
    after_go    later: digests the rest

A file's content is known by a copy that the snapshot carries, by its build-id (ELF), by a digest, or only by
size and time. Data read after the pause counts only if the file did not change meanwhile.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import timedelta
from functools import partial
from pathlib import Path, PurePosixPath

from blake3 import blake3

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.files.carried import CarriedBytes, tmpfs_below
from cw_snapshot.snapshot.files.kinds import draft_kind
from cw_snapshot.snapshot.files.records import FileRecord, by_path, is_volatile, lead, leading
from cw_snapshot.snapshot.kernel.roots import Root
from cw_snapshot.snapshot.kernel.trusted_paths import Held, hold, look

_FULL_DIGEST_BYTES = 64 << 20
"""Files up to this size are digested whole; larger ones are sampled."""
_SAMPLES = 64
_SAMPLE_BYTES = 64 << 10
_STOPPED_FILE_BYTES = 1 << 20
"""Largest file on a disk that is copied while the job is stopped (0.5 ms)."""
_STOPPED_TOTAL_BYTES = 8 << 20
_VOLATILE_TOTAL_BYTES = 64 << 20
"""Copied after the pause. Enough for unpacked libraries and compiled kernels; data sets stay out."""
_READ_BYTES = 1 << 20


class SharedFileMissedError(CwError):
    """The job mapped {path} between preflight and the stop, too late for its bytes to be carried; the
    snapshot is lost, but the job keeps running.

    Fix: take again.
    """

    exit_code = ExitCode.LOST


class PauseSpentError(CwError):
    """Reading {path} while the job is stopped would make the pause too long; the job keeps running.

    Fix: raise `take --max-pause` (setting `max_pause`), or take with --stop.
    """

    exit_code = ExitCode.ABORTED


def digest(path: Path, size: int, *, sampled: bool) -> str:
    """Digest of the first `size` bytes, or of samples of them; empty when the file can't be read that far."""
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
                if len(block := file.read(count)) < count:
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


def carried_at_stop(records: Iterable[FileRecord], in_memory: Collection[int]) -> list[FileRecord]:
    """Choose the files to copy in the pause: writable files that are small or on a tmpfs.

    :param in_memory: device numbers of the tmpfs.
    """
    written = [r for r in leading(records) if r.writable and r.ino]
    small = [r for r in written if r.dev not in in_memory and r.size <= _STOPPED_FILE_BYTES]
    small.sort(key=lambda r: (r.append, r.size))  # a restore can do without appended files
    return [r for r in written if r.dev in in_memory] + _within(small, _STOPPED_TOTAL_BYTES)


def carried_later(records: Iterable[FileRecord]) -> list[FileRecord]:
    """The volatile files to copy after the pause. The newest come first: those the job made itself."""
    wanted = [
        r
        for r in leading(records)
        if (is_volatile(r.path) or r.our_launcher) and not r.carried and r.times_tell
    ]
    return _within(
        sorted(wanted, key=lambda r: (not r.our_launcher, r.append, -r.mtime_ns)), _VOLATILE_TOTAL_BYTES
    )


def _within(records: Iterable[FileRecord], budget: int) -> list[FileRecord]:
    chosen = []
    for record in records:
        if record.size <= budget:
            budget -= record.size
            chosen.append(record)
    return chosen


def _unlimited() -> timedelta:
    return timedelta.max


def at_stop(
    found: Sequence[FileRecord],
    root: Root,
    mapped: Collection[str],
    left: Callable[[], timedelta] = _unlimited,
) -> StopEvidence:
    """Inspect the files while the job is stopped.

    :param root: our path to the job's file system root.
    :param mapped: files that were mapped shared and writable just before the stop.
    :param left: returns the time left in the pause.
    :raises PauseSpentError: reading would make the pause too long.
    """
    groups = by_path(replace(r, mapped=True) if r.path in mapped else r for r in found)
    for path, group in groups.items():
        if lead(group).writable or not group[0].build_id:  # a library can wait
            groups[path] = _looked_at(group, root)
    carried: dict[str, CarriedBytes] = {}
    for record in carried_at_stop(_all(groups), tmpfs_below(root)):
        in_time = partial(_in_time, left, record.path)
        in_time()
        with suppress(OSError), hold(record.path, root) as file:  # on NFS root may be nobody
            if _is_same(record, file):
                data = CarriedBytes.read(file.path, record.size, in_time)
                groups[record.path] = _carry(groups[record.path], data, carried)
    return StopEvidence(_all(groups), carried)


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


def with_facts(record: FileRecord, now: os.stat_result) -> FileRecord:
    """A record with what `stat` adds to criu's images."""
    return replace(
        record,
        size=record.size or now.st_size,
        mode=record.mode or now.st_mode,
        uid=now.st_uid,
        gid=now.st_gid,
        mtime_ns=now.st_mtime_ns,
        dev=now.st_dev,
        ino=now.st_ino,
    )


def soon_after(
    evidence: StopEvidence, root: Root, written: Collection[int], *, quiet_before: float = 0.0
) -> StopEvidence:
    """Read what the job is likely to delete, rename or extend soon.

    :param written: ids of files mapped shared and writable at the stop, from the images.
    :param quiet_before: a mapped file last changed before this time (seconds since 1970) can't be written
        unnoticed. Pass the job's start time, or infinity for a job that never runs again.
    :raises SharedFileMissedError: one on a tmpfs was mapped too late to be carried.
    """
    groups, carried = by_path(evidence.records), dict(evidence.carried)
    in_memory = tmpfs_below(root)
    for path, known in groups.items():
        group = known if known[0].ino else _looked_at(known, root)
        if any(r.mapped or r.id in written for r in group):
            first = group[0]
            if not first.carried and first.dev in in_memory:
                raise SharedFileMissedError(path=path)
            settled = not first.carried and first.mtime_ns / 1e9 < quiet_before
            group = [replace(r, mapped=True, settled=settled) for r in group]
        groups[path] = group
    _carry_volatile(groups, root, carried)
    for record in leading(_all(groups)):
        sampled = not draft_kind(record)  # two checkpoints may differ in a few bytes
        if record.sequential and not record.carried and (content := _digest_of_head(record, root, sampled)):
            groups[record.path] = [replace(r, digest=content, sampled=sampled) for r in groups[record.path]]
    return StopEvidence(_all(groups), carried)


def _carry_volatile(
    groups: dict[str, list[FileRecord]], root: Root, carried: dict[str, CarriedBytes]
) -> None:
    for record in carried_later(_all(groups)):
        with suppress(OSError), hold(record.path, root) as file:
            if _unchanged(record, file):
                data = CarriedBytes.read(file.path, record.size)
                if _unchanged(record, file):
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
    _carry_volatile(groups, root, carried)
    return StopEvidence(same + _all(groups), carried)


def _version(record: FileRecord) -> object:
    return record.size, record.mode, record.build_id or (record.ino, record.mtime_ns)


def _digest_of_head(record: FileRecord, root: Root, sampled: bool) -> str:
    """Digest what a growing file held at the stop, to distinguish it from a later file of the same name."""
    with suppress(OSError), hold(present_name(record, root) or record.path, root) as file:
        if _is_same(record, file):
            return digest(file.path, record.size, sampled=sampled)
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
            content = _digest_if_unchanged(record, root, sampled=sampled)
        if content:
            groups[path] = [replace(r, digest=content, sampled=sampled) for r in group]
    return _all(groups)


def _digest_if_unchanged(record: FileRecord, root: Root, *, sampled: bool) -> str:
    with suppress(OSError), hold(record.path, root) as file:
        if _unchanged(record, file):
            content = digest(file.path, record.size, sampled=sampled)
            return content if _unchanged(record, file) else ""
    return ""


def _is_same(record: FileRecord, file: Held) -> bool:
    return stat.S_ISREG(file.stat.st_mode) and (file.stat.st_dev, file.stat.st_ino) == (
        record.dev,
        record.ino,
    )


def _unchanged(record: FileRecord, file: Held) -> bool:
    now = os.fstat(file.fd)
    return _is_same(record, file) and (now.st_size, now.st_mtime_ns) == (record.size, record.mtime_ns)
