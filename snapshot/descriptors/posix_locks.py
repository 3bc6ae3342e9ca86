"""POSIX locks that criu loses. They belong to a process, and criu treats them as part of an open file."""

from __future__ import annotations

import fcntl
import re
from collections.abc import Sequence
from pathlib import Path

from cw_snapshot.snapshot.criu import images
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.tree import Member

_LINE = re.compile(r"^lock:.* POSIX +ADVISORY +(READ|WRITE) .* (\d+) (\d+|EOF)$", re.MULTILINE)
_MAGIC = 0x54323616
"""FILE_LOCKS_MAGIC (criu/include/magic.h)."""
_POSIX = _REGULAR = 1
"""A lock's flag, and a descriptor's type (images/fdinfo.proto)."""


def add_inherited(folder: Path, members: Sequence[Member]) -> None:
    """In the pause: add the locks that a process holds through a descriptor that it shares with another.

    criu drops the locks of every descriptor but the first of an open file (criu/files.c, do_dump_gen_file).
    Standard streams are skipped: every process shares them.
    """
    if len(members) < 2:
        return
    sharers: dict[int, dict[Member, int]] = {}
    for member in members:
        for one in images.descriptors(folder, member.ns_pid):
            if one.type == _REGULAR and one.fd > 2:
                sharers.setdefault(one.id, {}).setdefault(member, one.fd)
    found = [
        images.message("file_lock", "file_lock_entry")(
            flag=_POSIX,
            type=fcntl.F_WRLCK if access == "WRITE" else fcntl.F_RDLCK,
            pid=member.ns_pid,
            fd=fd,
            start=int(first),
            len=0 if last == "EOF" else int(last) + 1 - int(first),
        )
        for group in sharers.values()
        if len(group) > 1
        for member, fd in group.items()
        for access, first, last in _LINE.findall(procfs.fdinfo(member.pid, fd))
    ]
    if found:
        known = images.locks(folder)
        images.create(folder / "filelocks.img", _MAGIC, known + [lock for lock in found if lock not in known])
