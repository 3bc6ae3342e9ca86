"""Preflight check for pipes and FIFOs whose other end is held by a process outside the job."""

from __future__ import annotations

import os
import select
import stat
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from cw_snapshot.snapshot.files.descriptors import table
from cw_snapshot.snapshot.findings import Finding, Severity
from cw_snapshot.snapshot.kernel import holders, procfs
from cw_snapshot.snapshot.kernel.process_info import ProcessInfo

_BOTH_ENDS = stat.S_IRUSR | stat.S_IWUSR
_FIFO = Finding(
    "fifo-outside",
    Severity.WARNING,
    "a process outside the job has the other end of a FIFO; without such a process, a restored job reads "
    "end-of-file or gets SIGPIPE",
    fix="start that process again before a restore",
)


def findings(facts: Sequence[ProcessInfo], stdio_of: Collection[int]) -> Iterator[Finding]:
    """Yield a finding for each pipe or FIFO whose other end is outside the job.

    :param stdio_of: the pids whose stdin, stdout and stderr are exempt, because a restore gives them new
        ones.
    """
    ends: dict[str, int] = {}
    first: dict[str, tuple[ProcessInfo, int]] = {}
    for one in facts:
        for d in (d for d in one.descriptors if d.target.startswith(("pipe:[", "/"))):
            with suppress(OSError):
                if stat.S_ISFIFO(Path(link := f"/proc/{one.member.pid}/fd/{d.fd}").stat().st_mode):
                    ends[d.target] = ends.get(d.target, 0) | _ends(link)
                    first.setdefault(d.target, (one, d.fd))
    for pid in stdio_of:
        for fd in range(3):
            with suppress(OSError):
                first.pop(os.readlink(f"/proc/{pid}/fd/{fd}"), None)
    halves = {
        name
        for name, (one, fd) in first.items()
        if ends[name] != _BOTH_ENDS and _has_peer(one.member.pid, fd)
    }
    pids = {one.member.pid for one in facts}
    for other in holders.find(halves.__contains__) if halves else ():
        with suppress(OSError):
            # A child that was forked after we listed the job's processes belongs to it.
            outside = pids.isdisjoint({other.pid, *procfs.ancestors(other.pid)})
            if outside and _ends(f"/proc/{other.pid}/fd/{other.fd}") & ~ends[other.target]:
                halves.discard(other.target)
                one, fd = first[other.target]
                found = _FIFO if other.target.startswith("/") else table.OUTSIDE_PIPE.refusal
                assert found is not None
                yield replace(found, evidence=f"{one.who} fd {fd} -> {other.target}, held by {other}")


def _ends(link: str) -> int:
    """Return which ends of a pipe a descriptor has open, as S_IRUSR and S_IWUSR. The permissions of its link
    in /proc show that (fs/proc/fd.c, tid_fd_update_inode).
    """
    return os.lstat(link).st_mode & _BOTH_ENDS


def _has_peer(pid: int, fd: int) -> bool:
    """Return whether any process has the other end of this descriptor's pipe open (pipe(7)). If none has, a
    take need not search all processes of the node for it.
    """
    try:
        copy = procfs.copy_descriptor(pid, fd)
    except OSError:
        return False
    try:
        poll = select.poll()
        poll.register(copy, 0)
        return not poll.poll(0)
    finally:
        os.close(copy)
