"""Finds the file locks and leases (fcntl(2)) that a job held, and checks before a restore that no other
process holds them now.

Without that check a restore would hang or fail: criu waits for ever for a flock or POSIX lock, and fails on
an OFD lock or a lease (criu/file-lock.c). We ask the file system rather than /proc/locks, which shows neither
other nodes nor other pid namespaces.

Testing a flock or a lease takes it for an instant. Locks on FIFOs and devices are not tested. If another
process takes a lock after the last test, the restore ends at its deadline.
"""

from __future__ import annotations

import errno
import fcntl
import os
import re
import signal
import stat
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.files.locked_files import FLOCK
from cw_snapshot.snapshot.files.records import FileRecord, absolute, primary_records
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.kernel import holders, procfs
from cw_snapshot.snapshot.kernel.access.roots import Root
from cw_snapshot.snapshot.kernel.access.trusted_paths import PathHandle, open_path, stat_path

KINDS = {1: "POSIX", 2: "flock", 4: "OFD", 8: "lease"}
"""The name of each kind of lock, by criu's flag for it (criu/include/file-lock.h)."""
_LINE = re.compile(r"(FLOCK|POSIX|OFDLCK|LEASE) +\w+ +(READ|WRITE) +\S+ +\w+:\w+:(\d+) (\d+) (\w+)")
"""Matches a lock's line in /proc/locks and in fdinfo (proc_locks(5))."""
_CONFLICTS = {"flock": ("FLOCK",), "POSIX": ("POSIX", "OFDLCK"), "OFD": ("POSIX", "OFDLCK")}
"""For each kind of lock, the kinds in /proc that can conflict with it."""
_READ_ONLY_FLAGS = re.compile(r"^flags:\s*\d*[04]$", re.MULTILINE)
"""Matches the octal open flags in fdinfo if their two lowest bits are O_RDONLY."""


@dataclass(frozen=True, slots=True)
class JobFileLock:
    """A file lock or lease that the job held at the snapshot."""

    path: str
    kind: str
    write: bool
    start: int = 0
    length: int = 0
    """The number of locked bytes; 0 means up to the end of the file."""

    def conflicts(self, fdinfo: str) -> bool:
        """Return whether another process's descriptor, given by the text of its /proc/PID/fdinfo file, would
        keep the job from getting this lock back.
        """
        if self.kind == "lease":
            # Any open descriptor prevents a write lease. Only one that can write prevents a read lease.
            return self.write or not _READ_ONLY_FLAGS.search(fdinfo)
        for kind, access, _inode, first, last in _LINE.findall(fdinfo):
            if kind not in _CONFLICTS[self.kind]:
                continue
            if not self.write and access != "WRITE":  # read locks can be shared
                continue
            reaches_our_start = last == "EOF" or int(last) >= self.start
            starts_before_our_end = not self.length or int(first) < self.start + self.length
            if reaches_our_start and starts_before_our_end:
                return True
        return False


def from_images(folder: Path) -> list[JobFileLock]:
    """Return the locks in criu's images that are on files which other processes can open by name."""
    locks = images.locks(folder)
    if not locks:
        return []
    deleted = images.remapped(folder)
    entries = images.load(folder / "files.img", "fdinfo", "file_entry")
    names_by_id = {}
    for entry in entries:
        is_opened_by_name = entry.HasField("reg") and entry.id not in deleted and not entry.reg.ext
        if is_opened_by_name:
            names_by_id[entry.id] = entry.reg.name
    file_ids = {}
    for pid in {lock.pid for lock in locks}:
        for descriptor in images.descriptors(folder, pid):
            file_ids[pid, descriptor.fd] = descriptor.id

    job_locks = []
    for lock in locks:
        name = names_by_id.get(file_ids.get((lock.pid, lock.fd)))
        if name and lock.flag in KINDS:
            is_write = lock.type == fcntl.F_WRLCK
            job_locks.append(JobFileLock(absolute(name), KINDS[lock.flag], is_write, lock.start, lock.len))
    return list(dict.fromkeys(job_locks))


def findings(locks: Iterable[JobFileLock], root: Root) -> Iterator[Finding]:
    """Yield a refusal for each file on which the job could not get its lock back. Missing files are skipped:
    `files.restore.rules` reports them.
    """
    refused: set[str] = set()
    for lock in locks:
        with suppress(OSError), open_path(lock.path, root) as file:
            if lock.path not in refused and _is_taken(lock, file):
                refused.add(lock.path)
                others = holders.of_file(lock.path, file.stat)
                others = (holder for holder in others if lock.conflicts(procfs.fdinfo(holder.pid, holder.fd)))
                who = holders.describe_first(
                    others, "a process on another node, or a process that cw-snapshot can't see"
                )
                yield _refusal(
                    "another process has locked a file that the job had locked",
                    f"{lock.path} ({lock.kind})",
                    who,
                )


def lease_findings(records: Iterable[FileRecord], root: Root) -> Iterator[Finding]:
    """Yield a refusal for each file of the job on which another process has a lease. Opening such a file
    would wait up to 45 s, and signal the lease's holder.
    """
    lines = _LINE.findall((procfs.PROC / "locks").read_text())
    leased_inodes = {int(inode) for kind, _, inode, _, _ in lines if kind == "LEASE"}
    if not leased_inodes:
        return
    for record in primary_records(records):
        with suppress(OSError):
            file_stat = stat_path(record.path, root)
            if file_stat.st_ino not in leased_inodes:
                continue
            for holder in holders.of_file(record.path, file_stat):
                holder_locks = _LINE.findall(procfs.fdinfo(holder.pid, holder.fd))
                leases = {access for kind, access, *_ in holder_locks if kind == "LEASE"}
                open_breaks_lease = "WRITE" in leases or ("READ" in leases and record.writable)
                if open_breaks_lease:
                    yield _refusal(
                        "another process has a lease on a file of the job", record.path, f"by {holder}"
                    )


def _refusal(what: str, file: str, who: str) -> Finding:
    fix = "end that process, or wait for it; it may be another run of this job"
    return Finding("file-lock", Severity.REFUSAL, what, f"{file}, held {who}", fix)


def _is_taken(lock: JobFileLock, file: PathHandle) -> bool:
    """Return whether another process holds a lock on `file` that conflicts with the job's. A flock or lease
    can only be tested by acquiring it for an instant.
    """
    if not (stat.S_ISREG(file.stat.st_mode) or stat.S_ISDIR(file.stat.st_mode)):
        return False  # opening a FIFO or device has effects
    fd = os.open(file.path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    try:
        kind = fcntl.F_WRLCK if lock.write else fcntl.F_RDLCK
        if lock.kind == "lease":
            fcntl.fcntl(fd, fcntl.F_SETSIG, signal.SIGURG)  # SIGIO would kill us
            fcntl.fcntl(fd, fcntl.F_SETLEASE, kind)
            return False
        if lock.kind == "flock":
            try:
                fcntl.flock(fd, (fcntl.LOCK_EX if lock.write else fcntl.LOCK_SH) | fcntl.LOCK_NB)
                return False
            except OSError as error:
                # EBADF comes from NFS. There a flock is a POSIX lock of the whole file (flock(2)), which the
                # test below finds.
                if error.errno != errno.EBADF:
                    raise
        query = FLOCK.pack(kind, os.SEEK_SET, lock.start, lock.length, 0)
        conflicting_kind, *_ = FLOCK.unpack(fcntl.fcntl(fd, fcntl.F_OFD_GETLK, query))
        return bool(conflicting_kind != fcntl.F_UNLCK)
    except BlockingIOError:
        return True
    finally:
        os.close(fd)
