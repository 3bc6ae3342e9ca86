"""The guard of a take or restore: a small program that resumes the job if we die.

Each operation has a work folder in /dev/shm. We append what the guard would have to undo to the file `guard`
there (docs/internals/guard.md). The guard's stdin is a pipe from us, so it notices when we die. The same
program repairs a job immediately when criu has died (:func:`repair_job`), or when all our processes have
(`doctor --fix`).

The guard also *takes over* if we hang or are suspended beyond the pause's time limit. It then undoes the
operation itself, and we must leave the job alone (:meth:`Guard.took_over`).

The guard files also serve as the node's list of running takes, which keeps two takes off the same processes
(:func:`claim_tree`).

Root's work folders lie in /dev/shm/cw-snapshot-0. If another user has taken that name, a random suffix is
added. So work folders are looked for in every `cw-snapshot-0*` that is a private folder of root's, which is
checked on its open descriptor.
"""

from __future__ import annotations

import os
import select
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from pathlib import Path

from cw_snapshot._system.launcher import INHERIT, PIPE, HelperMode, HelperProcess
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.kernel import tree as trees
from cw_snapshot.snapshot.kernel.timing import PauseTimes, TakeLimits
from cw_snapshot.snapshot.kernel.tree import Tree
from cw_snapshot.snapshot.kernel.work_folder import (
    GUARD_FILE,
    WorkFolder,
    in_other_pid_namespace,
    lock_if_abandoned,
    read_guard_file,
    registration_lock,
    remove_folder,
    work_folders,
)
from cw_snapshot.snapshot.native import program
from cw_snapshot.snapshot.network.unix import backlog


class NoGuardError(CwError):
    """The guard, which would resume the job if this command died, could not be started: {why}.

    Fix: run `cw-snapshot doctor`; the job was not touched.
    """

    code = "no-guard"
    exit_code = ExitCode.REFUSED


class JobHarmedError(CwError):
    """The job may have been harmed: cw-snapshot could not undo all the changes that an interrupted take or
    restore made to the job's processes.

    Fix: watch the job; if it fails, restore it from its last snapshot.
    """

    code = "job-harmed"
    exit_code = ExitCode.HARMED


class RepairKilledError(JobHarmedError):
    """The program that cleans up after a dead take or restore was itself killed ({how}).

    Fix: run `cw-snapshot doctor --fix` to finish the repair; until then the job may stay stopped.
    """

    code = "repair-killed"


class GuardTookOverError(CwError):
    """This command was suspended or hung while the job was paused, and the pause exceeded --max-pause. The
    guard process resumed the job; no snapshot was made.

    Fix: take again, and don't suspend the command (Ctrl-Z, a debugger) while the job is paused. If nobody
    suspended the command, check whether a disk or this machine hung.
    """

    code = "guard-acted"
    exit_code = ExitCode.ABORTED


_HEARTBEAT_SECONDS = 0.25
"""Seconds between the heartbeats that tell the guard that this process is not hung. The guard waits four
times as long for one before it takes over the job.
"""


class Guard:
    """Starts the guard of one take or restore, and records for it what it would have to undo. Create it
    before the first SIGSTOP.

    :param kind: `take` or `restore`.
    :param us: pid of the process that does the work.
    :param give_up: how long criu may take to abort before the guard kills it.
    :param log: file in which the guard logs its actions.
    """

    def __init__(self, work: WorkFolder, kind: str, us: int, *, give_up: timedelta, log: Path) -> None:
        (work.path / GUARD_FILE).touch(mode=0o600)
        self._file = (work.path / GUARD_FILE).open("a", buffering=1)
        self._process: HelperProcess | None = None
        self._log = log
        self._has_taken_over = False
        self._file.write(f"cw-guard 1\n{kind}\ngive-up {round(give_up.total_seconds() * 1000)}\n")
        self._file.write(f"seen-from {procfs.own_pid_namespace()}\n")
        self._write_process("principal", us)
        self._start(work.path, log)

    def _start(self, folder: Path, log: Path) -> None:
        try:
            command = [program("cw-guard"), "--log", str(log), str(folder)]
            self._process = HelperProcess("cw-guard", command, HelperMode.SESSION, stdio=(PIPE, PIPE, PIPE))
        except OSError as error:
            raise NoGuardError(why=error.strerror) from error
        if self._process.stdout.readline() != b"ready\n":
            why = self._process.stderr.read().decode(errors="replace").strip()
            raise NoGuardError(why=why or f"exit status {self._process.wait()}")
        self._write_process("guard", self._process.pid)

    def _write_process(self, key: str, pid: int) -> None:
        self._file.write(f"{key} {pid} {procfs.read_stat(pid).starttime}\n")

    def _notify(self) -> None:
        """Wake the guard, so that it reads the file's new lines. This also serves as a heartbeat."""
        if self._process is not None:
            self._process.send(b"\n")  # its death or dismissal changes nothing for the job

    def record_root(self, pid: int, space: int = 0) -> None:
        """Tell the guard the pid of the tree's root process; in a restore, the pid of the tree's cw-init.

        :param space: inode of the tree's pid namespace, by which the guard finds the shadows even after the
            root process has exited.
        """
        self._file.write(f"space {space}\n")
        self._write_process("root", pid)
        self._notify()

    def record_criu(self, pid: int) -> None:
        """Tell the guard the pid of the leader of criu's process group, so that it can wait for criu or kill
        it if we die.
        """
        self._write_process("criu", pid)
        self._notify()

    def record_criu_table(self, criu_id: str) -> None:
        """In a restore, record the id in the name of the nftables table that blocks the job's connections, so
        that the guard can delete the table.
        """
        self._file.write(f"table {criu_id}\n")
        self._notify()

    def record_lock_table(self, table: str) -> None:
        """Tell the guard the name of an nftables table that will drop packets of the job, as in a migration.
        Call it before creating the table. If we die before :meth:`record_resumed`, the guard deletes the
        table.
        """
        self._file.write(f"lock-table {table}\n")
        self._notify()

    def record_stopped_before(self, pid: int) -> None:
        """Tell the guard to leave this process stopped when it resumes the job, for example because the user
        had stopped it before the take.
        """
        self._file.write(f"stopped {pid}\n")

    def record_orphan(self, pid: int) -> None:
        """Tell the guard about a job process whose parent has exited. It is no longer below the tree's root
        process, where the guard looks for processes to resume.
        """
        self._file.write(f"orphan {pid}\n")

    def record_sockets(self, *sockets: int) -> None:
        """Tell the guard our descriptors of the sockets on which criu waits for our answers. If we hang, the
        guard shuts them down, so that criu stops waiting.
        """
        for fd in sockets:
            self._file.write(f"socket {fd} {os.fstat(fd).st_ino}\n")

    def set_deadlines(self, pause: timedelta, undone: timedelta) -> None:
        """Give the guard the two time limits of a pause that starts now.

        :param pause: how long the pause may last. After that, the guard resumes the job if this process is
            stopped or sends no heartbeat.
        :param undone: the time after which the job must run again even if we still send heartbeats; the guard
            then kills this process.
        """
        now = time.monotonic()
        times = {"pause": now + pause.total_seconds(), "deadline": now + undone.total_seconds()}
        self._file.write("".join(f"{key} {round(moment * 1000)}\n" for key, moment in times.items()))
        self._notify()

    @contextmanager
    def heartbeats(self) -> Iterator[None]:
        """Send the guard heartbeats during the `with` block, in which we undo our changes to the job. That
        may take long, and the guard would otherwise consider this process hung.

        :raises GuardTookOverError: the guard undid the changes while this process was stopped or hung.
        """
        done = threading.Event()

        def beat() -> None:
            while not done.wait(_HEARTBEAT_SECONDS):
                self._notify()

        self._notify()
        beating = threading.Thread(target=beat, name="signs of life", daemon=True)
        beating.start()
        try:
            yield
        except CwError:
            self.raise_if_took_over()  # a takeover causes other errors, such as that of a dead criu
            raise
        finally:
            done.set()
            beating.join()
        self.raise_if_took_over()

    def took_over(self) -> bool:
        """Return whether the guard has begun to clean up the operation itself, because this process was
        stopped or hung. If so, wait for the guard to finish; the caller must then leave the job alone. If
        not, the call is quick enough to make during the pause.
        """
        if self._has_taken_over:
            return True
        if self._process is None:
            return False
        output = self._process.stdout
        if not output.closed:
            poll = select.poll()
            poll.register(output, select.POLLIN)
            # The guard announces a takeover on its stdout. If it was killed, the pipe is readable but empty.
            if poll.poll(0):
                announcement = os.read(output.fileno(), 64)
                self._has_taken_over = bool(announcement)
        if self._has_taken_over:
            self._process.wait()
        return self._has_taken_over

    def raise_if_took_over(self) -> None:
        """Raise an error if the guard has ended the operation itself, because this process was stopped or
        hung.

        :raises GuardTookOverError: the guard has resumed the job.
        :raises JobHarmedError: the guard could not undo all our changes to the job.
        """
        if self.took_over():
            assert self._process is not None
            evidence = []
            with suppress(OSError):  # the status alone tells whether the job is harmed
                evidence = self._log.read_text(errors="replace").splitlines()
            error_class = JobHarmedError if self._process.returncode else GuardTookOverError
            raise error_class(evidence=evidence)

    def record_resumed(self) -> None:
        """Record that the job runs again, so the guard has nothing left to do for it."""
        self._file.write("went\n")
        self._notify()

    def record_gpus(self, *, held: bool) -> None:
        """Record in the guard's file whether this take still controls the job's GPU state, which can last
        beyond the job's SIGCONT.

        While it does, other takes of the job are refused. The guard then tolerates missing heartbeats, since
        GPU steps have their own time limits, and it kills this process if it has to take over.
        """
        self._file.write("gpus held\n" if held else "gpus back\n")

    @property
    def pid(self) -> int:
        return self._process.pid if self._process is not None else 0

    def alive(self) -> bool:
        return self._process is not None and self._process.poll() is None

    def close(self) -> None:
        """Let the guard exit. The operation's work folder in /dev/shm must have been removed first."""
        self._file.close()
        if self._process is not None:
            self._process.close_stdin()
            self._process.wait()
            self.took_over()  # store the answer while the pipe is still open
            self._process.stdout.close()


class TreeBusyError(CwError):
    """Another take is working on processes of this job. The work folder of that take is {folder}.

    Fix: wait until the other take has ended, then take again.
    """

    code = "tree-busy"
    exit_code = ExitCode.REFUSED


def check_no_overlap(tree: Tree) -> None:
    """Raise :class:`TreeBusyError` if another take on this node is working on any of this tree's processes,
    and has not yet resumed them and given back their GPU memory.

    Takes are compared by pid, so the job id and the state directory don't matter. To register a take
    afterwards, call it under :func:`registration_lock`.
    """
    related = {member.pid for member in tree.members} | set(procfs.ancestors(tree.root.pid))
    for folder in work_folders():  # a dead take counts too: its repair will still touch the tree
        lines = read_guard_file(folder)
        # These lines are written by Guard.record_gpus() and, for `went`, Guard.record_resumed().
        holds_gpus = "gpus held" in lines and "gpus back" not in lines
        if "went" in lines and not holds_gpus:  # that operation has let go of its job
            continue
        if related.intersection(roots_of(folder)):
            raise TreeBusyError(folder=folder)


def roots_of(folder: Path) -> list[int]:
    """Return the pids of the root processes that a take or restore has recorded in its work folder; none if
    the operation runs in another container.
    """
    if in_other_pid_namespace(folder):
        return []
    return [int(line.split()[1]) for line in read_guard_file(folder) if line.startswith("root ")]


def claim_tree(tree: Tree, name: str, give_up: timedelta, log: Path) -> tuple[WorkFolder, Guard]:
    """Register a take on this node, so that no other take touches the same processes, and start its guard.

    :raises TreeBusyError: another take is working on the tree.
    """
    with registration_lock():
        check_no_overlap(tree)
        work = WorkFolder(name)
        guard = None
        try:
            guard = Guard(work, "take", os.getpid(), give_up=give_up, log=log)
            guard.record_root(tree.root.pid, procfs.namespace(tree.root.pid, "pid"))
        except BaseException:  # the root may have exited
            work.remove()
            if guard is not None:
                guard.close()
            raise
    return work, guard


def stop_guarded(tree: Tree, guard: Guard | None, limits: TakeLimits, times: PauseTimes) -> Tree:
    """Begin a pause: set the guard's deadlines and stop the tree. All tries share one time limit."""
    if guard is None or not guard.alive():
        raise NoGuardError(why="it has exited")
    deadline = time.monotonic() + limits.stop.total_seconds()
    while True:
        if limits.pause is not None:
            guard.set_deadlines(limits.pause, limits.pause + 2 * limits.give_up)
        times.begin = time.monotonic()
        time_left = timedelta(seconds=deadline - times.begin)
        try:
            stopped = trees.stop(tree, time_left, guard.record_stopped_before, guard.record_orphan)
        except trees.StopTimeoutError as error:
            guard.raise_if_took_over()
            has_time_for_another = time.monotonic() + 2 * trees.PATIENCE.total_seconds() < deadline
            if not (error.may_need_others and has_time_for_another):
                limit_ms = limits.stop.total_seconds() * 1e3
                raise trees.StopTimeoutError(limit_ms=limit_ms, evidence=error.evidence) from None
            time.sleep(trees.PATIENCE.total_seconds())
        else:
            times.mark("stopped")
            return stopped


def stop_for_dump(tree: Tree, guard: Guard, limits: TakeLimits, times: PauseTimes, *, alone: bool) -> Tree:
    """Begin a pause: set the guard's deadlines, and stop the tree at a moment when no data waits in a unix
    connection that it has not accepted. criu could not dump that data.
    """
    return backlog.stop(
        tree,
        lambda running: stop_guarded(running, guard, limits, times),
        guard.record_orphan,
        limits,
        alone=alone,
    )


def repair_abandoned(folder: Path) -> None:
    """Clean up after a take or restore whose process and guard have both died: undo what it did to the job,
    and remove its temporary folder.

    :param folder: the operation's work folder in /dev/shm; nothing is done while a process still uses it.
    :raises JobHarmedError: when the job may have been harmed.
    """
    with lock_if_abandoned(folder) as is_abandoned:
        if not is_abandoned:
            return
        if (folder / GUARD_FILE).exists():
            try:
                repair_job(folder)
            except RepairKilledError:
                raise  # the folder stays, so that the next repair can do the rest
            except JobHarmedError:
                remove_folder(folder)
                raise
        remove_folder(folder)


def repair_job(folder: Path) -> list[str]:
    """Run the guard program now, to undo what a dead criu, take or restore has done to a job.

    :param folder: the operation's work folder in /dev/shm. The operation's criu must be gone or about to
        abort.
    :returns: the guard's output lines, which say what it did.
    :raises JobHarmedError: when the job may have been harmed.
    :raises RepairKilledError: the guard program was killed too.
    """
    command = [program("cw-guard"), "--now", str(folder)]
    # In a session of its own, because Ctrl-Z is meant for the command.
    process = HelperProcess("cw-guard", command, HelperMode.SESSION, stdio=(INHERIT, PIPE, PIPE)).finish()
    lines = (process.stdout + process.stderr).decode(errors="replace").splitlines()
    if process.returncode < 0:
        raise RepairKilledError(how=signal.Signals(-process.returncode).name, evidence=lines)
    if process.returncode:
        raise JobHarmedError(evidence=lines)
    return lines
