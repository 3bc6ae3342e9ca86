"""The process tree of a job on one node: finding, stopping and resuming it.

Stopping is strictly top-down and resuming leaf-first, so that no parent in the tree ever runs while a child
is stopped: a shell with job control would report the child as stopped and continue without it (measured: 8 of
8 tries with another order). resumer.py hides the stop's other effects from the job.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable, Iterable
from contextlib import closing, suppress
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path

from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.errors.handling import Blame, Retry
from cw_snapshot.snapshot.kernel import freezer, orphans, procfs
from cw_snapshot.snapshot.kernel.architecture import call_number
from cw_snapshot.snapshot.kernel.net import abortive_close
from cw_snapshot.snapshot.kernel.procfs import ProcessGoneError

_POLL = 0.0001
"""Seconds between polls of a task that is about to stop; it takes tens of microseconds."""
_SLOW_POLL = 0.002
"""The same for one that has not stopped within `PATIENCE`."""
PATIENCE = timedelta(milliseconds=200)
"""How often we look for the reason why a thread has not stopped yet."""
_FORKS = frozenset(map(call_number, ("vfork", "clone", "clone3")))

_STOPPED_OR_DEAD = "TtZX"
"""The state letters of a thread that runs no more: stopped, traced, zombie and dead."""

_CAUSES = {
    "D": " (it waits in the kernel: a disk, a driver or a vfork)",
    "R": " (it gets no CPU, is in a long system call, or somebody sends it SIGCONT)",
    "S": " (it sleeps: somebody sends it SIGCONT, or has frozen a cgroup that cw-snapshot can't see)",
}
"""For error messages: the likely reasons why a thread has not stopped after SIGSTOP, by its state letter in
/proc.
"""

_MIN_ORPHAN_SCANS = 16
"""While stopping a tree, we scan for newly orphaned processes until no more appear. This many scans are
allowed even after the deadline for stopping has passed. A job that creates no orphans needs two.
"""


class TreeGoneError(CwError):
    """There is no process {pid}: the job has ended, or never ran here.

    Fix: `cw-snapshot ps` shows which jobs run. For a process in a container, give the pid that `ps` shows in
    this shell, not the pid inside the container.
    """

    code = "tree-gone"
    exit_code = ExitCode.NOT_FOUND


class StopTimeoutError(CwError):
    """The job's tasks did not stop within {limit_ms:.0f} ms; the job was resumed at once.

    Fix: remove the cause that is named for each thread; `ps -L -o tid,stat,wchan PID` shows where each thread
    waits. For storage that is only slow, raise --max-pause.
    """

    code = "stop-timeout"
    exit_code = ExitCode.ABORTED
    retry = Retry.LATER
    blames = Blame.JOB

    may_need_others = False
    """Whether the late thread may be waiting for one that we have stopped. Only a new try helps then."""


@dataclass(frozen=True, slots=True)
class TreeProcess:
    """One process of a tree."""

    pid: int
    """The process's pid as we see it, in the pid namespace that cw-snapshot runs in."""
    ns_pid: int
    """The process's pid as it sees it, in its own pid namespace. criu's images use this one."""
    zombie: bool = False


@dataclass(frozen=True, slots=True)
class Tree:
    """The processes of a job on one node, parents before children."""

    root: TreeProcess
    members: tuple[TreeProcess, ...]
    stopped_before: frozenset[int] = frozenset()
    """The pids of the processes that were already stopped when we came to stop the tree, by a user's SIGSTOP
    for example. Resuming the tree leaves them stopped.
    """
    reaper: int = 0
    """The pid of the init that started the tree's root process and adopts the job's orphaned processes; 0 if
    there is none.
    """
    orphans: tuple[TreeProcess, ...] = ()
    """The job's processes whose parent has exited. The init above the tree has adopted them, so they are now
    siblings of the tree's root process.
    """

    @property
    def living(self) -> tuple[TreeProcess, ...]:
        return tuple(member for member in self.members if not member.zombie)

    @property
    def living_pids(self) -> list[int]:
        return [member.pid for member in self.living]


def _read_member(pid: int, ns_pids: dict[int, int]) -> TreeProcess | None:
    """Describe a process; None if it is gone.

    :param ns_pids: by pid, the pids in their own namespace that are already known and need not be read.
    """
    try:
        return TreeProcess(pid, ns_pid=ns_pids.get(pid) or procfs.ns_pid(pid), zombie=procfs.has_ended(pid))
    except ProcessGoneError:
        return None


def _existing_members(pids: Iterable[int], ns_pids: dict[int, int]) -> list[TreeProcess]:
    """Describe those of the processes that still exist, zombies included."""
    members = (_read_member(pid, ns_pids) for pid in pids)
    return [member for member in members if member]


def find(root: int, known_orphans: Iterable[int] | None = None) -> Tree:
    """Return the tree of the process `root`: it, its descendants, and the job's orphans (processes whose
    parent has exited). A running tree may change during and after the call.

    :param known_orphans: the pids of the orphans, if the caller knows them; we then do not search for any.
    """
    root_process = _read_member(root, ns_pids={})
    if root_process is None or root_process.zombie:
        raise TreeGoneError(pid=root)
    reaper = orphans.reaper_of(root) if known_orphans is None else 0
    if reaper:
        known_orphans = orphans.living([pid for pid in orphans.children_by_age(reaper) if pid != root])
    adopted = _existing_members(known_orphans or (), ns_pids={})

    members = [root_process, *adopted]
    level = [root_process, *adopted]
    while level:
        seen_pids = {member.pid for member in members}
        level = [child for parent in level for child in _children(parent, {}, seen_pids)]
        members += level
    return Tree(root_process, tuple(members), reaper=reaper, orphans=tuple(adopted))


def _children(parent: TreeProcess, ns_pids: dict[int, int], seen_pids: set[int]) -> list[TreeProcess]:
    if parent.zombie:
        return []
    try:
        pids = procfs.children(parent.pid)
    except ProcessGoneError:
        return []
    return _existing_members((pid for pid in pids if pid not in seen_pids), ns_pids)


def _drop_stopped_threads(pid: int, running_tids: list[int]) -> None:
    """Remove stopped threads from the end of `running_tids`, until it is empty or its last one still runs."""
    while running_tids and procfs.thread_state(pid, running_tids[-1]) in _STOPPED_OR_DEAD:
        running_tids.pop()


def _threads(pid: int) -> list[int]:
    try:
        return procfs.thread_ids(pid)
    except ProcessGoneError:
        return []


class _StopAttempt:
    """One attempt to stop a tree. It stops one level (generation) of processes at a time, from the root down,
    and then the orphans and their descendants in the same way. :func:`stop` explains the parameters.
    """

    def __init__(
        self,
        before: Tree,
        limit: timedelta,
        on_stopped: Callable[[int], None],
        on_orphan: Callable[[int], None],
    ) -> None:
        self._root = before.root
        self._reaper = before.reaper
        self._ns_pids = {member.pid: member.ns_pid for member in before.members}
        self._on_stopped = on_stopped
        self._on_orphan = on_orphan
        self._limit = limit
        self._deadline = time.monotonic() + limit.total_seconds()

        # The progress of the attempt.
        self._orphans: set[int] = set()
        self._orphan_scans = 0
        self.members: list[TreeProcess] = []
        self.signalled: list[TreeProcess] = []
        """The processes that we have sent SIGSTOP. The caller resumes them if the attempt fails."""
        self.stopped_before: set[int] = set()

    def run(self) -> Tree:
        root = _read_member(self._root.pid, self._ns_pids)
        if root is None or root.zombie:
            raise TreeGoneError(pid=self._root.pid)

        level = [root]
        while level:
            self._stop_level(level)
            # A stopped process can't fork, but a subreaper may adopt the orphans of a child that exited just
            # before its turn. So every level rechecks all parents.
            seen_pids = {member.pid for member in self.members}
            level = [
                child for parent in self.members for child in _children(parent, self._ns_pids, seen_pids)
            ]
            if not level:
                level = self._collect_new_orphans(seen_pids)

        # A process that exited before its signal arrived is now a zombie: its stopped parent can't reap it.
        members = _existing_members((member.pid for member in self.members), self._ns_pids)
        # But the init still runs, and will reap an orphan that has exited.
        members = [member for member in members if not (member.zombie and member.pid in self._orphans)]
        adopted = tuple(member for member in members if member.pid in self._orphans)
        return Tree(
            root=members[0],
            members=tuple(members),
            stopped_before=frozenset(self.stopped_before),
            reaper=self._reaper,
            orphans=adopted,
        )

    def _collect_new_orphans(self, seen_pids: set[int]) -> list[TreeProcess]:
        """Return the job's orphans (processes whose parent has exited) that are not in `seen_pids`. An
        orphan that exits during our scan may leave orphans of its own, so we report none only after two scans
        in a row list the same processes.
        """
        if not self._reaper:
            return []
        previous_scan = None
        while True:
            scan = orphans.children_by_age(self._reaper)
            if scan == previous_scan:
                return []
            previous_scan = scan

            pids = orphans.living([pid for pid in scan if pid not in seen_pids])
            self._orphans.update(pids)
            for pid in pids:
                self._on_orphan(pid)
            self._orphan_scans += 1
            if self._orphan_scans > _MIN_ORPHAN_SCANS and time.monotonic() > self._deadline:
                raise self._timeout(["helpers of the job keep forking and exiting"])
            new_orphans = _existing_members(pids, self._ns_pids)
            if new_orphans:
                return new_orphans

    def _stop_level(self, level: list[TreeProcess]) -> None:
        self.members += level
        waiting = []
        for member in level:
            if member.zombie:
                continue
            with suppress(ProcessLookupError, ProcessGoneError):
                stat = procfs.read_stat(member.pid)
                if stat.state == "T":
                    self.stopped_before.add(member.pid)
                    self._on_stopped(member.pid)
                    continue
                self.signalled.append(member)  # first: an interruption in between must resume it
                os.kill(member.pid, signal.SIGSTOP)
                waiting.append(member)
        self._wait_until_stopped(waiting)

    def _wait_until_stopped(self, waiting: list[TreeProcess]) -> None:
        # The lists of threads are complete: a process with a pending signal can't create threads
        # (kernel/fork.c, copy_process).
        running_tids = {member.pid: _threads(member.pid) for member in waiting}
        poll_seconds = _POLL
        next_look = time.monotonic() + PATIENCE.total_seconds()
        while True:
            for member in waiting:
                _drop_stopped_threads(member.pid, running_tids[member.pid])
            waiting = [member for member in waiting if running_tids[member.pid]]
            if not waiting:
                return
            if time.monotonic() > min(next_look, self._deadline):
                self._raise_unless_waiting_helps([member.pid for member in waiting])
                running_tids |= {member.pid: _stop_again(member.pid) for member in waiting}
                poll_seconds = _SLOW_POLL
                next_look = time.monotonic() + PATIENCE.total_seconds()
            time.sleep(poll_seconds)

    def _raise_unless_waiting_helps(self, pids: list[int]) -> None:
        """A thread in a request to a slow mount stops once that is answered. Meanwhile the others stay
        stopped, or they would begin new requests.
        """
        frozen = list(freezer.frozen_groups(pids))
        # The child of a vfork may need a lock of a thread that has stopped.
        is_in_vfork = any(map(_is_in_vfork, pids))
        if frozen or is_in_vfork or time.monotonic() > self._deadline:
            evidence = [_describe_states(pid, explain=not frozen) for pid in pids]
            evidence += [f"the cgroup {group.folder} is frozen; `{group.thaw}` thaws it" for group in frozen]
            error = self._timeout(evidence)
            error.may_need_others = is_in_vfork and not frozen
            raise error

    def _timeout(self, evidence: list[str]) -> StopTimeoutError:
        return StopTimeoutError(limit_ms=self._limit.total_seconds() * 1e3, evidence=evidence)


def _is_in_vfork(pid: int) -> bool:
    calls = procfs.blocked_calls(pid)
    return any(number in _FORKS and procfs.thread_state(pid, tid) == "D" for tid, (number, *_) in calls)


def _stop_again(pid: int) -> list[int]:
    """Repeat a SIGSTOP that somebody's SIGCONT may have cancelled, and return the process's threads."""
    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGSTOP)
    return _threads(pid)


def _describe_states(pid: int, *, explain: bool) -> str:
    try:
        stat = procfs.read_stat(pid)
        states = procfs.thread_states(pid)
    except ProcessGoneError:
        return f"pid {pid} has ended"
    running = [
        f"thread {tid} is {state}{_CAUSES.get(state, '') if explain else ''}"
        for tid, state in states.items()
        if state not in _STOPPED_OR_DEAD
    ]
    return f"pid {pid} ({stat.comm}): {', '.join(running) or 'now stopped'}"


def root_folder(pid: int) -> Path:
    """Return a path by which we can reach a process's root folder: /proc/PID/root, or `/` if the process has
    the same root as we do. The latter stays valid after the process exits.
    """
    process_root = procfs.PROC / str(pid) / "root"
    try:
        return Path("/") if process_root.samefile("/") else process_root
    except PermissionError:
        return process_root  # preflight reports what is wrong with such a process
    except (FileNotFoundError, ProcessLookupError) as error:
        with suppress(ProcessGoneError):
            if not procfs.has_ended(pid):
                return process_root  # only its main thread exited: preflight reports that
        raise TreeGoneError(pid=pid) from error


def stop(
    before: Tree,
    limit: timedelta,
    on_stopped: Callable[[int], None] = lambda _: None,
    on_orphan: Callable[[int], None] = lambda _: None,
) -> Tree:
    """Stop all processes of a tree with SIGSTOP, parents first, including those forked since the listing
    `before` was made.

    :param on_stopped: called with the pid of each process that was stopped already, as soon as it is found.
    :param on_orphan: called with the pid of each of the job's processes whose parent has exited, before it is
        stopped.

    Returns the stopped tree. If a thread does not stop within `limit`, the processes that we stopped are
    resumed and :class:`StopTimeoutError` is raised. That happens sooner if waiting would not help.
    """
    attempt = _StopAttempt(before, limit, on_stopped, on_orphan)
    try:
        return attempt.run()
    except BaseException:
        resume(attempt.signalled)
        raise


def resume(members: Iterable[TreeProcess], stopped_before: frozenset[int] = frozenset()) -> None:
    """Resume processes that criu has not touched since their stop, or that a `TreeResumer` has repaired.

    :param members: parents first.
    :param stopped_before: the pids that were stopped before we stopped the tree. They stay so.
    """
    # Late: the command that asks agents for a restore resumes nothing, and its start is the job's downtime.
    from cw_snapshot.snapshot.kernel.resumer import TreeResumer

    pids = [member.pid for member in members if not member.zombie]
    if pids:
        with closing(TreeResumer()) as resumer:
            resumer.resume(pids, stopped_before)


def kill(members: Iterable[TreeProcess]) -> None:
    """Send SIGKILL to a tree's processes in the order of `members`, which must list parents first, so that no
    parent can restart a killed child. Their connections are reset, so that no socket outlives them.
    """
    pids = [member.pid for member in members if not member.zombie]
    abortive_close.prepare(pids)
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
