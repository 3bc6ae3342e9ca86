"""The regular files that a job has open or mapped, as a snapshot records them.

A record begins with what criu's images say (:func:`records_in_images`). The take adds the results of stat(2)
(:func:`with_stat`), and then a copy or a hash (:mod:`.take.file_capture`). A restore compares the record with
the file that it finds at the same path.
"""

from __future__ import annotations

import os
import re
import stat
import struct
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING

from cw_snapshot.snapshot.criu import images

if TYPE_CHECKING:
    from cw_snapshot.snapshot.tree_metadata import FileJson

VOLATILE = ("/tmp", "/run", "/dev/shm")
"""The folders whose contents are gone after a reboot, and missing on every other node."""
KERNEL_FS_PREFIXES = ("/proc/", "/sys/")
"""The kernel generates the files below these folders when they are read, so a snapshot never stores them."""
OLD_COPIES = "old-libraries"
"""The name of the folder in which an incarnation keeps the snapshot's copies of libraries that the node has
updated; see :mod:`..libraries`.
"""
OLD_COPY = re.compile(rf"(?P<folder>.*?/{OLD_COPIES})/\d+(?P<origin>/.+)", re.DOTALL)
"""Matches the path of such a copy. `origin` is the library's original path."""
_OWN_BINARIES = (
    "cw-ranks",
    "libcwclock.so",
    "libcwnccl.so",
    "libcwnccl-named.so",
    "libcwsession.so",
    "libcwverbs.so",
    "libnccl-net-cwsnap.so",
    "libnccl-profiler-cwsnap.so",
    "librccl-net-cwsnap.so",
)


@dataclass(frozen=True, slots=True)
class FileRecord:
    """One regular file that the job has open or mapped. Fields with `compare=False` are not in its JSON."""

    id: int
    """The file's id in criu's files.img; 0 in a record that does not come from there."""
    path: str
    """The absolute path, in the job's mount namespace."""
    flags: int
    """The flags of open(2)."""
    pos: int
    """The descriptor's offset in the file."""
    size: int
    mode: int
    uid: int = 0
    gid: int = 0
    mtime_ns: int = 0
    dev: int = 0
    ino: int = 0
    """The file's inode number; 0 if the take has not inspected the file with stat(2), and then its owner and
    mtime are unknown too. With `dev`, it identifies the file.
    """
    build_id: str = ""
    digest: str = ""
    """The BLAKE3 hash, in hex, of the contents that the file had at the snapshot, or of samples of them if
    `sampled` is set. It is empty if the take did not hash the file.
    """
    sampled: bool = False
    """Whether the file's hash (`digest`) covers only evenly spaced samples of it, not every byte."""
    mapped: bool = False
    """Whether some process of the job has the file mapped shared and writable."""
    carried: str = ""
    """The name under which the snapshot stores a copy of the file's contents, such as `file/3`; empty if it
    has no copy.
    """
    settled: bool = False
    """Whether any change to the file after the snapshot is sure to alter its mtime, so that an equal mtime
    proves equal contents. A take determines this only for files whose existing bytes the job may overwrite.
    """
    acl: str = ""
    """The file's ACL, in the form of :mod:`...kernel.access.acls`."""
    ctime_ns: int = field(default=0, compare=False)
    """When the file was last written, created or renamed. Only the take knows it: no snapshot stores it."""
    in_tmpdir: bool = field(default=False, compare=False)
    """Whether the file is temporary, given the job's TMPDIR. Set by :func:`with_tmpdirs`."""
    whole_digest: str = field(default="", compare=False)
    """The hash of all of a large file (:mod:`.take.whole_digests`). A snapshot has it beside the record."""

    @property
    def volatile(self) -> bool:
        """Whether the file is a temporary one, which no other node has."""
        return self.in_tmpdir or is_volatile(self.path)

    @property
    def writable(self) -> bool:
        """Whether the job has the file open for writing, or mapped shared and writable."""
        return self.mapped or self.flags & images.O_ACCMODE != os.O_RDONLY

    @property
    def append(self) -> bool:
        return bool(self.flags & images.O_APPEND)

    @property
    def is_own_binary(self) -> bool:
        """Whether the file is cw-ranks (our launcher of ranks) or one of our NCCL and RDMA libraries. Every
        installation of cw-snapshot has another build of these, so snapshots store them.
        """
        name = self.path.rpartition("/native/")[2]
        if name not in _OWN_BINARIES or self.writable:
            return False
        # Any user can give a file such a name. Ours belong to root, and have no set-id bit.
        return self.uid == 0 and not self.mode & (stat.S_ISUID | stat.S_ISGID)

    @property
    def sequential(self) -> bool:
        """Whether the job writes at the end of the file."""
        if not self.writable or self.mapped:
            return False
        return self.append or self.pos >= self.size

    @property
    def in_place(self) -> bool:
        """Whether the job may overwrite existing bytes of the file, and not just append. A file that is open
        for reading and writing without O_APPEND always counts, even with its offset at the end: pwrite does
        not move the offset.
        """
        only_appends = self.sequential and (self.append or self.flags & images.O_ACCMODE == os.O_WRONLY)
        return self.writable and not only_appends

    @property
    def mtime_is_reliable(self) -> bool:
        """Whether an unchanged mtime proves that the file still has its contents of the snapshot (see
        :mod:`.take.mtimes`).

        That is so if the job can't overwrite the file, or if the take has established it (`settled`). Older
        versions recorded that only for mapped files, so an unmapped file also counts if the take has hashed
        it.
        """
        if self.settled or not self.in_place:
            return True
        is_hashed = bool(self.digest)
        return is_hashed and not self.mapped

    def is_same_file(self, now: os.stat_result) -> bool:
        """Return whether `now` describes the same inode that the job had at the snapshot."""
        return stat.S_ISREG(now.st_mode) and (now.st_dev, now.st_ino) == (self.dev, self.ino)

    def to_json(self) -> FileJson:
        document: FileJson = {
            "id": self.id,
            "path": self.path,
            "flags": self.flags,
            "pos": self.pos,
            "size": self.size,
            "mode": self.mode,
            "uid": self.uid,
            "gid": self.gid,
            "mtime_ns": self.mtime_ns,
            "dev": self.dev,
            "ino": self.ino,
            "build_id": self.build_id,
            "digest": self.digest,
            "sampled": self.sampled,
            "mapped": self.mapped,
            "carried": self.carried,
        }
        # Older versions refuse a snapshot with a field that they don't know.
        if self.settled:
            document["settled"] = True
        if self.acl:
            document["acl"] = self.acl
        return document

    @classmethod
    def from_json(cls, data: FileJson) -> FileRecord:
        return cls(**data)


def with_stat(record: FileRecord, now: os.stat_result) -> FileRecord:
    """Return a file's record with its owner, mtime, device and inode filled in from `now`, a result of
    stat(2). criu's images lack these.
    """
    return replace(
        record,
        size=record.size or now.st_size,
        mode=record.mode or now.st_mode,
        uid=now.st_uid,
        gid=now.st_gid,
        mtime_ns=now.st_mtime_ns,
        dev=now.st_dev,
        ino=now.st_ino,
        ctime_ns=now.st_ctime_ns,
    )


def records_in_images(folder: Path) -> list[FileRecord]:
    """Return a record for each regular file that the job has open or mapped, according to criu's images in
    `folder`. Deleted files are left out, since criu stores their bytes itself. So are files that a restore
    opens for criu and passes to it as descriptors.
    """
    deleted = images.remapped(folder)
    records = []
    for entry in images.load(folder / "files.img", "fdinfo", "file_entry"):
        is_opened_by_path = entry.HasField("reg") and entry.id not in deleted and not entry.reg.ext
        if not is_opened_by_path:
            continue
        reg = entry.reg
        mode = reg.mode if reg.HasField("mode") else 0
        is_mode_known = mode != 0
        if is_mode_known and not stat.S_ISREG(mode):
            continue  # working directories are regular files to criu
        if absolute(reg.name).startswith(KERNEL_FS_PREFIXES):
            continue
        build_id = b"".join(struct.pack("<I", word) for word in reg.build_id).hex()
        records.append(
            FileRecord(entry.id, absolute(reg.name), reg.flags, reg.pos, reg.size, mode, build_id=build_id)
        )
    return records


def directories(folder: Path) -> list[str]:
    """Return the directories that the job has open or works in, except deleted ones, which criu creates
    temporarily.
    """
    deleted = images.remapped(folder)
    entries = images.load(folder / "files.img", "fdinfo", "file_entry")
    regs = (entry.reg for entry in entries if entry.HasField("reg") and entry.id not in deleted)
    paths = {absolute(reg.name) for reg in regs if stat.S_ISDIR(reg.mode)}
    return sorted(path for path in paths if not path.startswith(KERNEL_FS_PREFIXES))


def absolute(name: str | bytes) -> str:
    """Convert a file's name in criu's images to an absolute path."""
    path = os.fsdecode(name)  # protobuf gives bytes where a name is not UTF-8
    return path if path.startswith("/") else "/" + path


def path_under(root: Path, path: str) -> Path:
    """Return the path at which this process sees the job's file `path`, given the job's root folder. Use it
    in messages only: to open the file, use `trusted_paths`, which checks symbolic links.
    """
    return root / path.lstrip("/")


def is_within(path: str, folder: str) -> bool:
    """Return whether `path` is that folder or lies below it."""
    return f"{path}/".startswith(f"{folder.rstrip('/')}/")


def is_volatile(path: str, tmpdirs: Collection[str] = ()) -> bool:
    """Return whether a path is below /tmp, /run or /dev/shm, or is within one of the job's `tmpdirs`, so that
    a restore may have to recreate it.
    """
    is_usual = any(path.startswith(f"{top}/") for top in VOLATILE)
    is_temporary = is_usual or any(is_within(path, tmpdir) for tmpdir in tmpdirs)
    return is_temporary and not OLD_COPY.fullmatch(path)


def with_tmpdirs(records: Iterable[FileRecord], tmpdirs: Collection[str]) -> list[FileRecord]:
    """Return the records, with those marked that are temporary for a job with these `tmpdirs`."""
    return [
        replace(record, in_tmpdir=True) if tmpdirs and is_volatile(record.path, tmpdirs) else record
        for record in records
    ]


def group_by_path(records: Iterable[FileRecord]) -> dict[str, list[FileRecord]]:
    """Group the records of a job's files by path. A file has one record for each time that the job
    opened it.
    """
    groups: dict[str, list[FileRecord]] = {}
    for record in records:
        groups.setdefault(record.path, []).append(record)
    return groups


def primary_record(group: Sequence[FileRecord]) -> FileRecord:
    """Of the records of a file that the job has opened several times, return the one that decides how the
    file is stored and restored.

    Writers without O_APPEND rank first, then those with it, then readers. A write-only descriptor at the
    file's end normally counts as only extending the file. But if the job also reads or overwrites the file
    through another descriptor, it must count as overwriting. Its record is then returned with the access mode
    O_ACCMODE, which says so without being mistaken for O_RDWR.
    """
    primary = max(group, key=lambda record: (record.writable, not record.append, record.sequential))
    is_write_only_at_end = primary.writable and not primary.in_place and not primary.append
    if not is_write_only_at_end:
        return primary
    also_reads_or_overwrites = any(
        record.in_place or record.flags & images.O_ACCMODE != os.O_WRONLY for record in group
    )
    if also_reads_or_overwrites:
        return replace(primary, flags=primary.flags | images.O_ACCMODE)
    return primary


def primary_records(records: Iterable[FileRecord]) -> list[FileRecord]:
    """Return one record for each file: of a file that is open several times, the one that decides how it is
    stored and restored (see :func:`primary_record`).
    """
    return [primary_record(group) for group in group_by_path(records).values()]
