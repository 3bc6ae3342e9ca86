"""A stopped tree that waits for the verdict of a move. Nothing active holds it, and any process of its node
can carry out the verdict from the JSON alone, any number of times."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass
from datetime import timedelta
from typing import Any, NamedTuple

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.guard import Guard
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.access.credentials import Credentials
from cw_snapshot.snapshot.kernel.procfs import ProcessGoneError
from cw_snapshot.snapshot.kernel.tree import Tree
from cw_snapshot.snapshot.migration import file_changes
from cw_snapshot.snapshot.migration.file_changes import CreatedPath
from cw_snapshot.snapshot.network import lock

_POLL = 0.0005
_EXIT = timedelta(minutes=2)
"""Freeing a terabyte takes about a minute."""
_CPUCLOCK_SCHED = 2
"""include/linux/posix-timers_types.h"""


class TreeDisturbedError(CwError):
    """Something resumed or killed process {pid} during the pause, so the move was called off.

    Fix: find out what sends signals to the job, then try again.
    """

    code = "tree-disturbed"
    exit_code = ExitCode.ABORTED


class TreeLingersError(CwError):
    """Process {pid} was killed but has not exited. It will not run again; its sockets stay silenced.

    Fix: `ps -eo pid,stat,wchan` shows what it waits for, usually a file system that hangs.
    """

    code = "tree-lingers"
    exit_code = ExitCode.ABORTED


class PausedProcess(NamedTuple):
    pid: int
    starttime: int
    cpu_ns: int = 0
    stays_stopped: bool = False
    """Somebody else had stopped it."""

    def state(self) -> str:
        """Its state letter; X once it is gone, even if its pid is reused."""
        with suppress(ProcessGoneError):
            if (stat := procfs.read_stat(self.pid)).starttime == self.starttime:
                return stat.state
        return "X"

    def is_dying(self) -> bool:
        """Whether it has exited or was killed. SIGKILL stays in the shared pending set until the process is
        gone (kernel/signal.c, get_signal)."""
        with suppress(ProcessGoneError):
            killed = int(procfs.status(self.pid)["ShdPnd"], 16) >> (signal.SIGKILL - 1) & 1
            return bool(killed) or self.state() in "ZX"
        return True

    def send(self, number: signal.Signals) -> None:
        if self.state() != "X":
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)


@dataclass(frozen=True, slots=True)
class PausedTree:
    boot: str
    """Pids mean nothing after a reboot."""
    init: int
    """Pid of its cw-init; 0 if it has none."""
    init_starttime: int
    processes: tuple[PausedProcess, ...]
    """Parents first."""
    table: str = ""
    """The nftables table that silences its sockets."""
    sockets: tuple[str, ...] = ()
    """Paths that its unix sockets take over when it is unlocked."""
    made: tuple[CreatedPath, ...] = ()
    owner: Credentials | None = None
    """Who binds the sockets; None for root."""

    @classmethod
    def of(cls, tree: Tree, limit: timedelta, *, table: str = "") -> PausedTree:
        """Describe a stopped tree, once the threads that a tracer has just released are asleep again.

        :raises TreeDisturbedError: a process runs or has exited.
        """
        deadline, processes, pid = time.monotonic() + limit.total_seconds(), [], tree.root.pid
        try:
            parent = procfs.read_stat(procfs.read_stat(pid).ppid)
            for pid in (member.pid for member in tree.living):
                for tid in procfs.thread_ids(pid):
                    while not _is_off_cpu(pid, tid):
                        if time.monotonic() > deadline:
                            raise TreeDisturbedError(pid=pid)
                        time.sleep(_POLL)
                processes.append(
                    PausedProcess(
                        pid, procfs.read_stat(pid).starttime, _cpu_ns(pid), pid in tree.stopped_before
                    )
                )
        except (ProcessGoneError, FileNotFoundError, ProcessLookupError) as error:
            raise TreeDisturbedError(pid=pid) from error
        init = parent.pid if parent.comm == "cw-init" else 0
        return cls(procfs.boot_id(), init, parent.starttime, tuple(processes), table)

    def to_json(self) -> dict[str, Any]:
        return asdict(self)

    @classmethod
    def from_json(cls, data: Mapping[str, Any]) -> PausedTree:
        processes, made = (
            tuple(PausedProcess(*p) for p in data["processes"]),
            tuple(CreatedPath(*m) for m in data["made"]),
        )
        owner = data.get("owner")
        return cls(
            data["boot"],
            data["init"],
            data["init_starttime"],
            processes,
            data["table"],
            tuple(data["sockets"]),
            made,
            Credentials(**{**owner, "groups": tuple(owner["groups"])}) if owner else None,
        )

    def _same_boot(self) -> bool:
        return self.boot == procfs.boot_id()

    def _disturbed(self) -> list[int]:
        # The kernel kills the tree of a killed cw-init only once that has had a CPU to exit on.
        if self.init and PausedProcess(self.init, self.init_starttime).is_dying():
            return [self.init]
        return [p.pid for p in self.processes if p.state() != "T" or _cpu_ns(p.pid) != p.cpu_ns]

    def intact(self) -> bool:
        """Whether every process is there and has not run since it was parked."""
        return self._same_boot() and not self._disturbed()

    def verified(self) -> PausedTree:
        """:raises TreeDisturbedError: it is not intact."""
        if pids := self._disturbed():
            raise TreeDisturbedError(pid=pids[0])
        return self

    def unlock(self) -> None:
        """Connect its sockets to the world."""
        file_changes.publish_sockets(self.sockets, self.owner)
        if self.table:
            lock.release(self.table)

    def resume(self) -> None:
        """Let it run, from the leaves up."""
        for process in reversed(self.processes) if self._same_boot() else ():
            if not process.stays_stopped:
                process.send(signal.SIGCONT)

    def commit_files(self) -> None:
        """Drop what was set aside for a way back."""
        file_changes.drop_sockets(self.sockets, self.owner)
        file_changes.commit(self.made)

    def discard(self, limit: timedelta = _EXIT) -> None:
        """Kill it so that its peers hear nothing, now or later, and put back what it displaced.

        :raises TreeLingersError: it has not exited in time; call again later.
        """
        if self._same_boot():
            if self.table:
                lock.close_silently(self.table, [p.pid for p in self.processes if p.state() not in "ZX"])
            # cw-init first, or it would record that the job has ended.
            doomed = [PausedProcess(self.init, self.init_starttime), *self.processes]
            for process in doomed:
                process.send(signal.SIGKILL)
            deadline = time.monotonic() + limit.total_seconds()
            for process in doomed:
                while process.state() not in "ZX":
                    if time.monotonic() > deadline:
                        raise TreeLingersError(pid=process.pid)
                    time.sleep(10 * _POLL)
            if self.table:
                lock.release(self.table)
        file_changes.drop_sockets(self.sockets, self.owner)
        file_changes.undo(self.made)

    def undo_file_changes(self) -> bool:
        """Undo the footprint of a tree that was never handed over. Returns False while its cw-init lives:
        criu could still bind a socket, and without the diversion would take the source's path."""
        if self._same_boot() and PausedProcess(self.init, self.init_starttime).state() not in "ZX":
            return False
        file_changes.drop_sockets(self.sockets, self.owner)
        if self._same_boot():  # a new tmpfs gives the same inode numbers to other files
            file_changes.undo(self.made)
        return True


def _is_off_cpu(pid: int, tid: int) -> bool:
    """A thread shows T a moment before it leaves the CPU. Reading `syscall` waits for that (lib/syscall.c,
    task_current_syscall)."""
    if procfs.thread_state(pid, tid) not in "TX":
        return False
    return not (procfs.PROC / f"{pid}/task/{tid}/syscall").read_bytes().startswith(b"running")


def _cpu_ns(pid: int) -> int:
    """The CPU time of all threads of a process (clock_getcpuclockid(3)); -1 if it is gone."""
    try:
        return time.clock_gettime_ns(~pid << 3 | _CPUCLOCK_SCHED)
    except OSError:
        return -1


def dismiss_take_guard(guard: Guard) -> None:
    """Tell a take's guard to leave the tree alone.

    :raises GuardActedError: too late. A guard says so before it reads its file for the last time.
    """
    guard.raise_if_took_over()
    guard.record_resumed()
    guard.raise_if_took_over()
