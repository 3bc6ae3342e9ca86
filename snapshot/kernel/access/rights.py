"""What a process may do: its ids, capabilities, seccomp filters and limits."""

from __future__ import annotations

import ctypes
import errno
import os
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from itertools import count
from time import monotonic, sleep

from cw_snapshot._system.libc import LIBC, check
from cw_snapshot.snapshot.kernel import procfs

# The bit masks of CAP_SETGID, CAP_SETUID and CAP_SYS_PTRACE (linux/capability.h).
SETGID = 1 << 6
SETUID = 1 << 7
SYS_PTRACE = 1 << 19

# PTRACE_DETACH, PTRACE_SEIZE, PTRACE_INTERRUPT and PTRACE_SECCOMP_GET_FILTER (linux/ptrace.h).
_DETACH = 17
_SEIZE = 0x4206
_INTERRUPT = 0x4207
_GET_FILTER = 0x420C

_INSTRUCTION_BYTES = 8
_MOST_INSTRUCTIONS = 4096
_LIMIT_COLUMN = 26
"""Where the numbers begin in /proc/PID/limits (fs/proc/base.c, proc_pid_limits)."""
_UNLIMITED = (1 << 64) - 1


@dataclass(frozen=True, slots=True)
class ProcessRights:
    """What a process may do: its real uid and gid, groups, capabilities (as bit masks) and resource limits,
    all as seen from our user namespace.
    """

    uid: int
    gid: int
    groups: tuple[int, ...]
    permitted: int
    bounding: int
    no_new_privs: bool
    hard_limits: tuple[int, ...]
    """The hard resource limits, indexed by RLIMIT number."""
    oom_score_adj: int

    @property
    def reachable(self) -> int:
        """The capabilities that the process has, or that a setuid program could give it."""
        return self.permitted if self.no_new_privs else self.permitted | self.bounding


def of_process(pid: int) -> ProcessRights:
    """Read a process's rights. A process of another user namespace has no capabilities in ours, and can't
    gain any.

    :raises ProcessGoneError: it has exited.
    """
    status = procfs.status(pid)
    proc_folder = procfs.PROC / str(pid)
    in_our_namespace = procfs.namespace(pid, "user") == procfs.namespace(os.getpid(), "user")
    try:
        # After a heading, each line has a name, the soft limit and the hard limit.
        limit_lines = (proc_folder / "limits").read_text().splitlines()[1:]
        limits = [line[_LIMIT_COLUMN:].split()[1] for line in limit_lines]
        oom_score_adj = int((proc_folder / "oom_score_adj").read_text())
    except (FileNotFoundError, ProcessLookupError) as error:
        raise procfs.ProcessGoneError(pid=pid) from error
    return ProcessRights(
        uid=int(status["Uid"].split()[0]),
        gid=int(status["Gid"].split()[0]),
        groups=tuple(map(int, status["Groups"].split())),
        permitted=int(status["CapPrm"], 16) if in_our_namespace else 0,
        bounding=int(status["CapBnd"], 16) if in_our_namespace else 0,
        no_new_privs=status["NoNewPrivs"] == "1" or not in_our_namespace,
        hard_limits=tuple(_UNLIMITED if limit == "unlimited" else int(limit) for limit in limits),
        oom_score_adj=oom_score_adj,
    )


def seccomp_filters(pid: int, limit: timedelta) -> list[bytes]:
    """Return the BPF programs of a process's seccomp filters. Only a tracer can read them, so the process
    stops for a moment (ptrace(2)).

    :raises OSError: it can't be traced, or did not stop within `limit`.
    """
    if procfs.status(pid).get("Seccomp", "0") == "0":
        return []
    with ThreadPoolExecutor(1) as thread:  # whatever happens, the end of the thread releases the process
        return thread.submit(lambda: list(_read_filters(pid, limit))).result()


def _read_filters(pid: int, limit: timedelta) -> Iterator[bytes]:
    _ptrace(_SEIZE, pid)
    _ptrace(_INTERRUPT, pid)
    deadline = monotonic() + limit.total_seconds()
    while True:
        stop = os.waitid(os.P_PID, pid, os.WSTOPPED | os.WNOHANG)
        if stop:
            break
        if monotonic() > deadline:
            raise TimeoutError(errno.ETIMEDOUT, "it does not stop")
        sleep(0.001)

    program = ctypes.create_string_buffer(_INSTRUCTION_BYTES * _MOST_INSTRUCTIONS)
    try:
        with suppress(FileNotFoundError):  # the index is past the last filter
            for index in count():
                length = _ptrace(_GET_FILTER, pid, index, ctypes.addressof(program))
                yield program.raw[: length * _INSTRUCTION_BYTES]
    finally:
        # If a signal stopped the process before our interrupt did, that signal must still be delivered.
        pending_signal = stop.si_status if stop.si_status < signal.NSIG else 0
        _ptrace(_DETACH, pid, 0, pending_signal)


def _ptrace(request: int, pid: int, address: int = 0, data: int = 0) -> int:
    return check(LIBC.ptrace(request, pid, ctypes.c_ulong(address), ctypes.c_ulong(data)))
