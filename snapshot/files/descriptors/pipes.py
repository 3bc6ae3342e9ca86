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
    # Both are keyed by the pipe's name in /proc.
    job_ends: dict[str, int] = {}
    first_holders: dict[str, tuple[ProcessInfo, int]] = {}
    for process in facts:
        for descriptor in process.descriptors:
            name = descriptor.target
            if not name.startswith(("pipe:[", "/")):
                continue
            link = f"/proc/{process.member.pid}/fd/{descriptor.fd}"
            with suppress(OSError):
                if stat.S_ISFIFO(Path(link).stat().st_mode):
                    job_ends[name] = job_ends.get(name, 0) | _ends(link)
                    first_holders.setdefault(name, (process, descriptor.fd))
    for pid in stdio_of:
        for fd in range(3):
            with suppress(OSError):
                first_holders.pop(os.readlink(f"/proc/{pid}/fd/{fd}"), None)

    # The job has only one end of these pipes, and somebody has the other.
    suspects = {
        name
        for name, (process, fd) in first_holders.items()
        if job_ends[name] != _BOTH_ENDS and _has_peer(process.member.pid, fd)
    }
    if not suspects:
        return

    job_pids = {process.member.pid for process in facts}
    for peer in holders.find(lambda target: target in suspects):
        with suppress(OSError):
            # A child that was forked after we listed the job's processes belongs to it.
            if not job_pids.isdisjoint({peer.pid, *procfs.ancestors(peer.pid)}):
                continue
            has_other_end = _ends(f"/proc/{peer.pid}/fd/{peer.fd}") & ~job_ends[peer.target]
            if has_other_end:
                suspects.discard(peer.target)  # one finding for each pipe
                process, fd = first_holders[peer.target]
                finding = _FIFO if peer.target.startswith("/") else table.OUTSIDE_PIPE.refusal
                assert finding is not None
                yield replace(finding, evidence=f"{process.who} fd {fd} -> {peer.target}, held by {peer}")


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
        # With no events asked for, poll(2) reports only POLLHUP and POLLERR: the other end is closed.
        poll.register(copy, 0)
        return not poll.poll(0)
    finally:
        os.close(copy)
