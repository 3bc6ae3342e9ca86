"""Typed readers for /proc.

Every function raises :class:`ProcessGoneError` when the process has exited meanwhile. Formats: proc(5).
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from cw_snapshot._system.libc import pidfd_getfd
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.kernel.mounts import parse_mounts

PROC = Path("/proc")
_READ_BYTES = 1 << 14
_TICKS = os.sysconf("SC_CLK_TCK")
_DYING_FLAGS = 0x4 | 0x400
"""PF_EXITING and PF_SIGNALED (include/linux/sched.h)."""
_PENDING_SIGKILL = 1 << 8
PAGE_SIZE = os.sysconf("SC_PAGE_SIZE")
"""This machine's page size in bytes: 4 KiB on x86_64; 4, 16 or 64 KiB on aarch64."""
STORED_PAGE = 4096
"""The page size in bytes that a repository uses, whatever the machine's. Stored files are padded to it, and a
restore writes data in multiples of it.
"""


class ProcessGoneError(CwError):
    """Process {pid} has ended.

    Fix: `cw-snapshot ps` shows which jobs run.
    """

    code = "process-gone"
    exit_code = ExitCode.NOT_FOUND


@contextmanager
def _gone_as(pid: int) -> Iterator[None]:
    try:
        yield
    except (FileNotFoundError, ProcessLookupError) as error:
        raise ProcessGoneError(pid=pid) from error


@dataclass(frozen=True, slots=True)
class ProcessStat:
    """The fields of /proc/PID/stat that cw-snapshot uses."""

    pid: int
    comm: str
    state: str
    """One letter: R, S, D, T (stopped), t (traced), Z, X, I."""
    ppid: int
    pgrp: int
    session: int
    starttime: int
    """When the process started, in clock ticks after boot; with the pid it identifies a process uniquely."""
    cpu_seconds: float = 0.0
    """CPU time of all its threads."""
    terminal: int = 0
    """Device number of its controlling terminal."""
    blocked: int = 0
    """Signals 1 to 31 that its main thread blocks; signal N is bit N - 1."""
    killed: bool = False
    """Its main thread has got SIGKILL or is exiting. Its `state` may not show that yet."""
    stack_start: int = 0
    """The address at which `execve` has put its stack; 0 for a zombie, and if we may not trace it."""


@dataclass(frozen=True, slots=True)
class Mapping:
    """One line of /proc/PID/maps."""

    start: int
    end: int
    perms: str
    offset: int
    device: str
    inode: int
    name: str
    """What is mapped: a path, `[heap]`, `[stack]`, `[vdso]`, `[anon:…]` or empty. A path keeps its suffix `
    (deleted)`.
    """

    @property
    def private(self) -> bool:
        return self.perms[3] == "p"

    @property
    def size(self) -> int:
        return self.end - self.start


@dataclass(frozen=True, slots=True)
class OpenDescriptor:
    """One entry of /proc/PID/fd."""

    fd: int
    target: str
    """The link's text: a path, `socket:[1]`, `pipe:[2]`, `anon_inode:[eventpoll]`."""


def _parse_stat(text: str) -> ProcessStat:
    # The name may contain anything, ")" included: it ends at the last one.
    head, tail = text.rsplit(")", 1)
    pid, comm = head.split(" (", 1)
    fields = tail.split()  # field N of proc_pid_stat(5) has the index N - 3
    flags = int(fields[6])
    user_ticks = int(fields[11])
    system_ticks = int(fields[12])
    pending_signals = int(fields[28])
    return ProcessStat(
        pid=int(pid),
        comm=comm,
        state=fields[0],
        ppid=int(fields[1]),
        pgrp=int(fields[2]),
        session=int(fields[3]),
        starttime=int(fields[19]),
        cpu_seconds=(user_ticks + system_ticks) / _TICKS,
        terminal=int(fields[4]),
        blocked=int(fields[29]),
        killed=bool(flags & _DYING_FLAGS or pending_signals & _PENDING_SIGKILL),
        stack_start=int(fields[25]),
    )


def read_stat(pid: int) -> ProcessStat:
    with _gone_as(pid):
        return _parse_stat((PROC / str(pid) / "stat").read_text(errors="replace"))


def thread_ids(pid: int) -> list[int]:
    with _gone_as(pid):
        return sorted(int(tid) for tid in os.listdir(PROC / str(pid) / "task"))


def _read(path: str) -> bytes:
    """Read a small file with minimal overhead. A take reads several per thread of a stopped job, and pathlib
    would dominate that time."""
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        parts = []
        while part := os.read(fd, _READ_BYTES):
            parts.append(part)
        return b"".join(parts)
    finally:
        os.close(fd)


def thread_state(pid: int, tid: int) -> str:
    """Return a thread's state letter; X if it has exited."""
    try:
        text = _read(f"/proc/{pid}/task/{tid}/stat")
    except (FileNotFoundError, ProcessLookupError):
        return "X"
    return chr(text[text.rindex(b")") + 2])  # the name ends at the last bracket


def thread_states(pid: int) -> dict[int, str]:
    """Return the state letter of every thread of a process."""
    return {tid: thread_state(pid, tid) for tid in thread_ids(pid)}


def is_running(pid: int, starttime: int) -> bool:
    """Return whether the process with this pid and start time still runs. Its pid alone may be reused."""
    try:
        stat = read_stat(pid)
    except ProcessGoneError:
        return False
    return stat.starttime == starttime and stat.state not in "ZX"


def has_ended(pid: int) -> bool:
    """Return whether all threads of a process have exited. A process whose main thread is a zombie while
    other threads run has not ended.

    :raises ProcessGoneError: it has exited and was reaped.
    """
    return read_stat(pid).state in "ZX" and all(state in "ZX" for state in thread_states(pid).values())


def children(pid: int) -> list[int]:
    """Return the children of all threads of a process, zombies included."""
    child_pids: list[int] = []
    for tid in thread_ids(pid):
        with suppress(FileNotFoundError, ProcessLookupError):  # it may exit meanwhile
            child_pids += map(int, _read(f"/proc/{pid}/task/{tid}/children").split())
    return sorted(child_pids)


def ancestors(pid: int) -> Iterator[int]:
    """Yield a process's parent, grandparent and so on, as far as they exist and are visible to us."""
    with suppress(ProcessGoneError):
        parent = read_stat(pid).ppid
        while parent:
            yield parent
            parent = read_stat(parent).ppid


def status(pid: int) -> dict[str, str]:
    """Return /proc/PID/status as a mapping from field to text."""
    with _gone_as(pid):
        text = (PROC / str(pid) / "status").read_text(errors="replace")
    return {key: value.strip() for key, _, value in (line.partition(":") for line in text.splitlines())}


def catches(pid: int, signal_number: int) -> bool:
    """Return whether a process has a handler for a signal. SigCgt has signal 1 in bit 0 (proc(5))."""
    return bool(int(status(pid)["SigCgt"], 16) >> (signal_number - 1) & 1)


def ns_session(pid: int) -> int:
    """Return the id of a process's session as that process sees it, in its innermost pid namespace."""
    return int(status(pid)["NSsid"].split()[-1])


def status_bytes(status: dict[str, str], *fields: str) -> int:
    """Return the sum in bytes of some size fields of a parsed /proc/PID/status; missing fields count as 0."""
    return 1024 * sum(int(status.get(field, "0 kB").split()[0]) for field in fields)


def ns_pid(pid: int) -> int:
    """Return the pid that a process has in its own pid namespace."""
    return int(status(pid)["NSpid"].split()[-1])


_MAPS_LINE = re.compile(
    r"^([0-9a-f]+)-([0-9a-f]+) (\S{4}) ([0-9a-f]+) (\S+) (\d+) *(.*)$",
)


def _parse_mapping(line: str) -> Mapping | None:
    match = _MAPS_LINE.match(line)
    if not match:
        return None
    start, end, perms, offset, device, inode, name = match.groups()
    return Mapping(int(start, 16), int(end, 16), perms, int(offset, 16), device, int(inode), name)


def mappings(pid: int) -> list[Mapping]:
    with _gone_as(pid):
        text = os.fsdecode((PROC / str(pid) / "maps").read_bytes())
    return [mapping for mapping in map(_parse_mapping, text.split("\n")) if mapping]


def vm_flags(pid: int) -> dict[tuple[int, int], str]:
    """Return the two-letter VmFlags of every mapping as one text, keyed by (start, end).

    Reads smaps, which walks the page tables: 10-20 ms per GiB of 4 KiB pages. Never call it
    while the job is stopped.
    """
    with _gone_as(pid):
        text = (PROC / str(pid) / "smaps").read_text(errors="replace")
    flags: dict[tuple[int, int], str] = {}
    address_range: tuple[int, int] | None = None
    for line in text.splitlines():
        if line.startswith("VmFlags:"):
            if address_range:
                flags[address_range] = line.partition(":")[2].strip()
        elif line[0] in "0123456789abcdef":  # a mapping's first line starts with its address
            mapping = _parse_mapping(line)
            if mapping:
                address_range = (mapping.start, mapping.end)
    return flags


def private_bytes(pid: int) -> int:
    """Return the bytes of a process's resident memory that no other process shares; 0 if it has exited. This
    is slow for a large process, because the kernel walks its page tables.
    """
    return _rolled_up(pid, "Private_")


def anonymous_huge_bytes(pid: int) -> int:
    """Return the bytes of a process's anonymous memory that are on transparent huge pages; 0 if it has
    exited. This is slow for a large process, because the kernel walks its page tables.
    """
    return _rolled_up(pid, "AnonHugePages")


def _rolled_up(pid: int, prefix: str) -> int:
    """Return the sum of the fields of smaps_rollup whose names have this prefix, in bytes."""
    try:
        text = (PROC / str(pid) / "smaps_rollup").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return 0
    lines = (line.split() for line in text.splitlines() if line.startswith(prefix))
    return sum(int(words[1]) * 1024 for words in lines)


def descriptors(pid: int) -> list[OpenDescriptor]:
    with _gone_as(pid):
        numbers = sorted(int(name) for name in os.listdir(PROC / str(pid) / "fd"))
    open_descriptors = []
    for fd in numbers:
        try:
            open_descriptors.append(OpenDescriptor(fd, os.readlink(f"/proc/{pid}/fd/{fd}")))
        except FileNotFoundError:
            continue  # closed while we looked
    return open_descriptors


def fdinfo(pid: int, fd: int) -> str:
    """Return the text of /proc/PID/fdinfo/FD; empty when the descriptor or the process is gone."""
    try:
        return _read(f"/proc/{pid}/fdinfo/{fd}").decode(errors="replace")
    except (FileNotFoundError, ProcessLookupError, PermissionError):
        return ""


def copy_descriptor(pid: int, fd: int) -> int:
    """Return a duplicate of a process's descriptor (pidfd_getfd(2)). Raises OSError if either is gone."""
    pidfd = os.pidfd_open(pid)
    try:
        return pidfd_getfd(pidfd, fd)
    finally:
        os.close(pidfd)


def mount_id(fd: int) -> int:
    """Return the id of the mount through which one of our descriptors was opened (proc_pid_fdinfo(5))."""
    return int(_read(f"/proc/self/fdinfo/{fd}").partition(b"mnt_id:")[2].split()[0])


def blocked_calls(pid: int) -> Iterator[tuple[int, list[int]]]:
    """Yield each thread that sleeps in a system call, with the call's number and six arguments; none if the
    process has exited.
    """
    with suppress(ProcessGoneError):
        for tid in thread_ids(pid):
            with suppress(OSError):
                words = _read(f"/proc/{pid}/task/{tid}/syscall").split()
                # The line of a thread that runs, or sleeps outside a system call, has fewer words.
                if len(words) > 6:
                    yield tid, [int(word, 0) for word in words[:7]]


def mount_points(pid: int) -> dict[int, list[str]]:
    """Return the mount points that a process sees, as a map from each file system's device number to the
    paths where it is mounted.
    """
    with _gone_as(pid):
        mounts = parse_mounts(_read(f"/proc/{pid}/mountinfo"))
    points_by_device: dict[int, list[str]] = {}
    for mount in mounts:
        points_by_device.setdefault(mount.device, []).append(mount.point)
    return points_by_device


def namespace(pid: int, kind: str) -> int:
    """Return the inode of a process's namespace. `kind` is its name in /proc/PID/ns."""
    with _gone_as(pid):
        return (PROC / str(pid) / "ns" / kind).stat().st_ino


def socket_rows(pid: int | str, table: str) -> list[list[str]]:
    """Return the words of each socket's row in /proc/PID/net/TABLE, where that is tcp, tcp6, udp or udp6.

    The kernel resumes a listing by position, so it repeats rows if other sockets of the network namespace
    come and go meanwhile (net/ipv4/tcp_ipv4.c, tcp_seq_start). We return each socket once.

    :param pid: also `thread-self`.
    :raises FileNotFoundError: the process has ended, or the kernel has no IPv6.
    """
    rows = map(str.split, (PROC / str(pid) / "net" / table).read_text().splitlines()[1:])
    return list({(row[1], row[2], row[9]): row for row in rows}.values())  # by both ends and the inode


@cache
def own_pid_namespace() -> int:
    """Return the inode of our pid namespace."""
    return namespace(os.getpid(), "pid")


def meminfo() -> dict[str, int]:
    """Return /proc/meminfo, with sizes in bytes."""
    fields = {}
    for line in (PROC / "meminfo").read_text().splitlines():
        key, _, value = line.partition(":")
        number, *unit = value.split()
        fields[key] = int(number) * (1024 if unit else 1)
    return fields


def pid_max() -> int:
    """Return kernel.pid_max, the value at which pids wrap around."""
    return int((PROC / "sys/kernel/pid_max").read_text())


def boot_id() -> str:
    return (PROC / "sys/kernel/random/boot_id").read_text().strip()
