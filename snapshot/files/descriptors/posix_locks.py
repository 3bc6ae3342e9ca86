"""Preserves the POSIX locks that criu loses. Such a lock belongs to a process, but criu treats it as part of
an open file.
"""

from __future__ import annotations

import fcntl
import os
import re
from collections.abc import Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.files.locked_files import FLOCK
from cw_snapshot.snapshot.kernel import injected_calls, procfs
from cw_snapshot.snapshot.kernel.architecture import sve_bits
from cw_snapshot.snapshot.kernel.tree import TreeProcess

_LINE = re.compile(r"^lock:.* POSIX +ADVISORY +(READ|WRITE) .* (\d+) (\d+|EOF)$", re.MULTILINE)
_MAGIC = 0x54323616
"""The magic number of criu's image of file locks (FILE_LOCKS_MAGIC, criu/include/magic.h)."""
_POSIX = 1
"""criu's flag that marks a lock as POSIX."""
_REGULAR = 1
"""criu's descriptor type of a regular file (images/fdinfo.proto)."""


class LockLostError(CwError):
    """The restored job can't get back its lock on {path}: {why}. The partly restored processes were removed.

    Fix: another process locked the file during the restore. Find that process with `restore --plan`, make it
    release the lock, and restore again.
    """

    code = "lock-lost"
    exit_code = ExitCode.ABORTED


def add_inherited(folder: Path, members: Sequence[TreeProcess]) -> None:
    """Add to criu's images the POSIX locks that a process holds through an open file which it shares with
    another process, as after a fork. Call it in the pause.

    criu would lose them: of all descriptors of one open file, it records the locks of only the first
    (criu/files.c, do_dump_gen_file). Descriptors 0 to 2 are skipped, since every process shares them.
    """
    if len(members) < 2:
        return
    # For each of criu's file ids, the processes that have the file open, each with its first descriptor.
    sharers: dict[int, dict[TreeProcess, int]] = {}
    for member in members:
        for descriptor in images.descriptors(folder, member.ns_pid):
            if descriptor.type == _REGULAR and descriptor.fd > 2:
                sharers.setdefault(descriptor.id, {}).setdefault(member, descriptor.fd)

    locks = []
    for fd_by_member in sharers.values():
        if len(fd_by_member) > 1:
            for member, fd in fd_by_member.items():
                locks += _locks_of(member, fd)
    if locks:
        dumped_locks = images.locks(folder)
        missing_locks = [lock for lock in locks if lock not in dumped_locks]
        images.create(folder / "filelocks.img", _MAGIC, dumped_locks + missing_locks)


def reacquire(folder: Path, members: Sequence[TreeProcess], limit: timedelta) -> list[str]:
    """Make the restored processes acquire again the POSIX file locks that they lost during the restore, and
    return notes for the user. Call it after criu has detached, while the tree is still stopped.

    A lock is lost if its file is also mapped, as SQLite's WAL index is. criu locks the file, and then opens,
    maps and closes it (criu/cr-restore.c, restore_one_alive_task). Closing any descriptor of a file ends the
    process's POSIX locks on it.
    """
    by_pid = {member.ns_pid: member for member in members}
    notes = []
    for lock in images.locks(folder):
        member = by_pid.get(lock.pid)
        if lock.flag != _POSIX or not member:
            continue
        if lock in _locks_of(member, lock.fd):
            continue

        path = os.readlink(f"/proc/{member.pid}/fd/{lock.fd}")
        request = FLOCK.pack(lock.type, os.SEEK_SET, lock.start, lock.len, 0)
        if sve_bits():
            notes.append(
                f"the job has lost its POSIX lock on {path}: acquiring the lock again would destroy the "
                "job's SVE registers"
            )
            continue
        call = injected_calls.InjectedCall(member.pid, "fcntl", (lock.fd, fcntl.F_SETLK, request))
        why = injected_calls.run([call], limit)
        if why:
            raise LockLostError(path=path, why=why)
    return notes


def _locks_of(member: TreeProcess, fd: int) -> list[Any]:
    """Return the POSIX locks that a process holds through one descriptor, in the format of criu's images."""
    return [
        images.message("file_lock", "file_lock_entry")(
            flag=_POSIX,
            type=fcntl.F_WRLCK if access == "WRITE" else fcntl.F_RDLCK,
            pid=member.ns_pid,
            fd=fd,
            start=int(first),
            len=0 if last == "EOF" else int(last) + 1 - int(first),
        )
        for access, first, last in _LINE.findall(procfs.fdinfo(member.pid, fd))
    ]
