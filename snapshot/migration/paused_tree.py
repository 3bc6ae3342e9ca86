"""A record of a stopped tree that waits for a migration to commit or abort.

No tracer or guard is attached to the tree. Any process of its node can resume or kill it from the record's
JSON alone, and doing so twice is harmless.

Before the decision, both the source and the target have a paused copy of the tree. One copy goes on: the
target's after a commit, the source's after an abort. It gets `unlock`, which lets its packets pass again, and
`resume`. The other copy gets `discard`.

The processes' CPU clocks show whether the tree has run meanwhile.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import asdict, dataclass
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.containers.namespaces import root_of
from cw_snapshot.snapshot.containers.placeholder import Placeholder
from cw_snapshot.snapshot.files.container.changes_restore import mark_used
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel.access.credentials import Credentials
from cw_snapshot.snapshot.kernel.access.roots import ContainerRoot, Root, as_its_user
from cw_snapshot.snapshot.kernel.access.trusted_paths import ROOT
from cw_snapshot.snapshot.kernel.procfs import ProcessGoneError
from cw_snapshot.snapshot.kernel.resumer import TreeResumer
from cw_snapshot.snapshot.kernel.tree import Tree
from cw_snapshot.snapshot.migration import file_changes
from cw_snapshot.snapshot.migration.file_changes import CreatedPath
from cw_snapshot.snapshot.network import lock, netns
from cw_snapshot.snapshot.network.tcp import outside_peers
from cw_snapshot.snapshot.network.translation.route_records import top_process
from cw_snapshot.snapshot.process.guard import Guard
from cw_snapshot.snapshot.runtimes import lookup

_POLL_SECONDS = 0.0005
_EXIT = timedelta(minutes=2)
"""How long a killed tree may take to exit. Freeing a terabyte takes about a minute."""
_CPUCLOCK_SCHED = 2
"""The low bits of the clock id that reads a process's exact CPU time (include/linux/posix-timers_types.h)."""


class TreeDisturbedError(CwError):
    """Something resumed or killed process {pid} during the pause, so the migration was aborted.

    Fix: find out what sends signals to the job, then try again.
    """

    code = "tree-disturbed"
    exit_code = ExitCode.ABORTED


class TreeLingersError(CwError):
    """Process {pid} was killed but has not exited. It will not run again; its connections stay blocked.

    Fix: `ps -eo pid,stat,wchan` shows what the process waits for, usually a file system that hangs.
    """

    code = "tree-lingers"
    exit_code = ExitCode.ABORTED


class PausedProcess(NamedTuple):
    """One process of a paused tree. Its start time tells it from a later process with the same pid."""

    pid: int
    starttime: int
    cpu_ns: int = 0
    stays_stopped: bool = False
    """True if the process was already stopped before the migration paused the tree, by a user's SIGSTOP for
    example. We then leave it stopped when we resume the tree.
    """

    def state(self) -> str:
        """Return the process's state letter of proc(5), such as T (stopped) or Z (zombie); X once it is gone,
        even if its pid is reused.
        """
        with suppress(ProcessGoneError):
            stat = procfs.read_stat(self.pid)
            if stat.starttime == self.starttime:
                return stat.state
        return "X"

    def is_dying(self) -> bool:
        """Return whether the process has exited or was killed. SIGKILL stays in the shared pending set until
        the process is gone (kernel/signal.c, get_signal).
        """
        with suppress(ProcessGoneError):
            pending = int(procfs.status(self.pid)["ShdPnd"], 16)
            killed = pending & (1 << (signal.SIGKILL - 1))
            return bool(killed) or self.state() in "ZX"
        return True

    def send(self, number: signal.Signals) -> None:
        if self.state() != "X":
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)


@dataclass(frozen=True, slots=True)
class PausedTree:
    """A tree that is stopped for a migration, with the packets of its connections dropped. It can be resumed
    or killed.
    """

    boot: str
    """The machine's boot id when the tree was paused. If it has changed since, the recorded pids belong to
    other processes, and are not signalled.
    """
    init: int
    """Pid of its cw-init; 0 if it has none."""
    init_starttime: int
    processes: tuple[PausedProcess, ...]
    """The tree's processes, parents first."""
    table: str = ""
    """The nftables table that drops the packets of its connections."""
    sockets: tuple[str, ...] = ()
    """On a migration's target, the real paths of the tree's unix sockets. They are bound in temporary
    folders, and renamed to these paths after the commit.
    """
    made: tuple[CreatedPath, ...] = ()  # released name
    """On a migration's target, the files and folders that were created for the tree."""
    owner: Credentials | None = None
    """The user as whom the tree's unix sockets are bound and renamed on a migration's target; None
    for root.
    """
    network: int = 0
    """The inode of the network namespace that has :attr:`table`; 0 for ours."""
    into: Placeholder | None = None
    """On a migration's target, the standby in whose container the tree's paths are; None on the host."""

    @classmethod
    def of(cls, tree: Tree, limit: timedelta, *, table: str = "") -> PausedTree:
        """Return the record of a tree that is stopped for a migration. First waits up to `limit` until all
        its threads are off the CPU, since a thread runs briefly when a tracer such as criu detaches from it.

        :raises TreeDisturbedError: a process keeps running or has exited.
        """
        deadline = time.monotonic() + limit.total_seconds()
        processes = []
        pid = tree.root.pid  # always the process that is being read, which an error names
        try:
            top = procfs.read_stat(top_process(pid))
            network = procfs.namespace(pid, "net")
            for member in tree.living:
                pid = member.pid
                for tid in procfs.thread_ids(pid):
                    while not _is_off_cpu(pid, tid):
                        if time.monotonic() > deadline:
                            raise TreeDisturbedError(pid=pid)
                        time.sleep(_POLL_SECONDS)
                starttime = procfs.read_stat(pid).starttime
                stays_stopped = pid in tree.stopped_before
                processes.append(PausedProcess(pid, starttime, _cpu_ns(pid), stays_stopped))
        except (ProcessGoneError, FileNotFoundError, ProcessLookupError) as error:
            raise TreeDisturbedError(pid=pid) from error
        init = 0 if top.pid == tree.root.pid else top.pid
        return cls(procfs.boot_id(), init, top.starttime, tuple(processes), table, network=network)

    def to_json(self) -> dict[str, Any]:
        return asdict(self)

    @classmethod
    def from_json(cls, data: Mapping[str, Any]) -> PausedTree:
        processes = tuple(PausedProcess(*fields) for fields in data["processes"])
        created_paths = tuple(CreatedPath(*fields) for fields in data["made"])
        owner = data.get("owner")
        into = data.get("into")
        return cls(
            boot=data["boot"],
            init=data["init"],
            init_starttime=data["init_starttime"],
            processes=processes,
            table=data["table"],
            sockets=tuple(data["sockets"]),
            made=created_paths,
            owner=Credentials(**{**owner, "groups": tuple(owner["groups"])}) if owner else None,
            network=data.get("network", 0),
            into=Placeholder(**into) if into else None,
        )

    @property
    def _init_process(self) -> PausedProcess:
        """The tree's cw-init. If it has none, the pid is 0, which counts as a process that is gone."""
        return PausedProcess(self.init, self.init_starttime)

    @property
    def top(self) -> int:
        """The pid of the tree's cw-init, or of its root if it has none; 0 once that process is gone."""
        process = self._init_process if self.init else self.processes[0]
        return process.pid if self._same_boot() and process.state() != "X" else 0

    @contextmanager
    def _in_table_namespace(self) -> Iterator[bool]:
        """Enter the tree's network namespace, and yield whether it may have :attr:`table`."""
        if not self.table:
            yield False
            return
        if not self.network:  # the table is in our own namespace
            yield True
            return
        with netns.network_numbered(self.network, (process.pid for process in self.processes)) as exists:
            yield exists

    def _change_files(self, change: Callable[[Root], None]) -> None:
        """Call `change` with the tree's root folder, unless that is of a container which has ended."""
        if self.into is None:
            change(ROOT)
            return
        standby = PausedProcess(self.into.pid, self.into.starttime)
        try:
            standby_exists = self._same_boot() and standby.state() != "X"
            container = lookup.of_pid(standby.pid) if standby_exists else None
            root = root_of(standby.pid, container) if container else None
        except (CwError, OSError):
            if not standby.is_dying():
                raise
            return
        if root and not standby.is_dying():
            change(root)

    def _same_boot(self) -> bool:
        return self.boot == procfs.boot_id()

    def _living_pids(self) -> list[int]:
        return [process.pid for process in self.processes if process.state() not in "ZX"]

    def _disturbed(self) -> list[int]:
        """Return the pids of the processes that have run or died since the pause."""
        # If cw-init was killed, the tree may still look intact: the kernel kills it only as cw-init exits.
        if self.init and self._init_process.is_dying():
            return [self.init]
        return [
            process.pid
            for process in self.processes
            if process.state() != "T" or _cpu_ns(process.pid) != process.cpu_ns
        ]

    def intact(self) -> bool:
        """Return whether every process still exists and has not run since it was paused."""
        return self._same_boot() and not self._disturbed()

    def verified(self) -> PausedTree:
        """Return this tree, or raise :class:`TreeDisturbedError` if a process has run or died."""
        pids = self._disturbed()
        if pids:
            raise TreeDisturbedError(pid=pids[0])
        return self

    def unlock(self) -> None:
        """Move the tree's unix sockets from their temporary folders to their real paths, and stop dropping
        the packets of its connections.
        """
        if self.sockets:
            self._change_files(partial(file_changes.publish_sockets, self.sockets, self.owner))
        with self._in_table_namespace() as has_table:
            if has_table:
                lock.release(self.table)

    def resume(self) -> None:
        """Let the tree's processes run."""
        if not self._same_boot():
            return
        stopped_before = {process.pid for process in self.processes if process.stays_stopped}
        with closing(TreeResumer()) as resumer:
            resumer.resume(self._living_pids(), stopped_before)

    def commit_files(self) -> None:
        """After a migration's commit, remove what the target kept only in case of an abort: the temporary
        folders of the tree's unix sockets, and the backups of replaced files in /dev/shm. A container is
        marked as one in which a job has run.
        """

        def commit(root: Root) -> None:
            file_changes.drop_sockets(self.sockets, self.owner, root)
            as_its_user(root, partial(file_changes.commit, self.made, root))
            if isinstance(root, ContainerRoot):
                mark_used(root)

        self._change_files(commit)

    def _undo_files(self, root: Root) -> None:
        file_changes.drop_sockets(self.sockets, self.owner, root)
        if self._same_boot():  # a new tmpfs gives the same inode numbers to other files
            as_its_user(root, partial(file_changes.undo, self.made, root))

    def reset_peers(self, ends: Sequence[Sequence[Any]]) -> None:
        """On the source, after the commit, reset the connections that don't live on at the target."""
        living = self._living_pids()
        if living and self._same_boot():
            with self._in_table_namespace() as has_table:
                if has_table:
                    outside_peers.reset(self.table, living, ends)

    def discard(self, limit: timedelta = _EXIT, *, spare_init: bool = False) -> None:
        """Kill this paused copy of a migrating tree, because the tree runs on the other node. The remote ends
        of its TCP connections get no FIN or reset, now or later. Files that the migration created for it here
        are removed, and those that they replaced are put back.

        :param spare_init: let cw-init see the tree's end, and report it to the container's standby.
        :raises TreeLingersError: a process has not exited in time; call again later.
        """
        if self._same_boot():
            with self._in_table_namespace() as has_table:
                if has_table:
                    lock.close_silently(self.table, self._living_pids())
                # cw-init first, or it would record that the job has ended.
                init = [] if spare_init else [self._init_process]
                _kill([*init, *self.processes], limit)
                if has_table:
                    lock.release(self.table)
        self._change_files(self._undo_files)

    def undo_file_changes(self) -> bool:
        """Remove the files and socket folders that a migration's target created for this tree, when the
        target's worker has died before dismissing its guard.

        Return False, and do nothing, while the tree's cw-init lives: criu could still bind a unix socket, and
        without its temporary folder would take the path that the source uses.
        """
        if self._same_boot() and self._init_process.state() not in "ZX":
            return False
        self._change_files(self._undo_files)
        return True


def _kill(processes: Sequence[PausedProcess], limit: timedelta) -> None:
    for process in processes:
        process.send(signal.SIGKILL)
    deadline = time.monotonic() + limit.total_seconds()
    for process in processes:
        while process.state() not in "ZX":
            if time.monotonic() > deadline:
                raise TreeLingersError(pid=process.pid)
            time.sleep(10 * _POLL_SECONDS)


def _is_off_cpu(pid: int, tid: int) -> bool:
    """Return whether a thread is stopped and has left the CPU.

    /proc shows the state T a moment before the thread leaves the CPU. So we also read its `syscall` file in
    /proc, which blocks until it has left (lib/syscall.c, task_current_syscall).
    """
    if procfs.thread_state(pid, tid) not in "TX":
        return False
    return not (procfs.PROC / f"{pid}/task/{tid}/syscall").read_bytes().startswith(b"running")


def _cpu_ns(pid: int) -> int:
    """Return the CPU time of all threads of a process (clock_getcpuclockid(3)); -1 if it is gone."""
    try:
        clock_id = (~pid << 3) | _CPUCLOCK_SCHED  # as the kernel's make_process_cpuclock encodes it
        return time.clock_gettime_ns(clock_id)
    except OSError:
        return -1


def dismiss_take_guard(guard: Guard) -> None:
    """Tell the guard of a stopped tree not to resume it, even if our process dies.

    The guard may be starting to resume the tree at this moment. It announces that before it reads our
    instructions for the last time, so we look for its announcement both before and after writing them.

    :raises GuardTookOverError: the guard has already begun to resume the tree.
    """
    guard.raise_if_took_over()
    guard.record_resumed()
    guard.raise_if_took_over()
