"""Start workers in milliseconds, as forks of a process that has already done their imports.

The agent can't fork them itself, because gRPC runs threads in it. So it keeps one *spawner*: the worker's
program with the arguments `spawner NODE FD STARTED`. A request on FD names modules to import and carries two
sockets: the worker's connection, and a *ticket*. The worker writes its pid to the ticket, and at the end its
exit status; the spawner repeats that status, or names the signal. A request that begins with `load`
instead of `fork` carries only a ticket, starts no worker, and is answered with `loaded`.

The spawner is told nothing but names of modules. Keys and callers' identities go straight to a worker, which
also reads the settings anew.

Workers depend on neither the spawner nor the agent. multiprocessing's fork server would take its own death
for that of its children, and would serve old code after an upgrade.

The spawner has imported every operation's code and the bundled criu's messages. It has boto3 too, if the
agent's `repository` or an earlier operation's is in S3, and the programs that a scheduler's jobs need
(`programs.py`). It exits with its agent, and when a file that it has imported changes. Every 30 s an agent
without an operation replaces a spawner that is dead or out of date. An operation that comes sooner waits for
the new one.
"""

from __future__ import annotations

import atexit
import gc
import importlib
import os
import select
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

from cw_snapshot._system.launcher import INHERIT, NULL, HelperProcess, helper_socket

SPAWNER = "spawner"
"""The first argument that turns the worker's program into the spawner, the process that forks an agent's
workers.
"""
COMM = "cw-spawner"
"""The name in `ps` of the spawner, the process that forks an agent's workers."""
_OWN_COMM = Path("/proc/self/comm")
_MESSAGE_BYTES = 4096


class ForkedWorker:
    """The agent's handle on a worker that is not its own child, but was forked by its helper process, the
    spawner.
    """

    def __init__(self, pid: int, ticket: socket.socket) -> None:
        self.pid = pid
        self._ticket = ticket
        self._status = -int(signal.SIGKILL)  # if neither it nor the spawner lives to tell
        self._waiting = threading.Lock()

    def wait(self) -> int:
        """Wait until it has exited. Returns its exit status or negated signal, as `Popen.wait` does."""
        with self._waiting:
            if self._ticket.fileno() >= 0:
                with self._ticket:
                    while status_text := self._ticket.recv(_MESSAGE_BYTES):
                        self._status = int(status_text)
        return self._status

    def reap_in_background(self) -> None:
        """Leave it to the spawner to wait for its exit."""
        self._ticket.close()


class WorkerLauncher:
    """Starts the workers of one agent. Thread-safe.

    :param program: the worker's command line, without its arguments `FD NODE`.
    """

    def __init__(self, program: Sequence[str], node: str, environment: Mapping[str, str]) -> None:
        self._program = program
        self._node = node
        # numpy's threads would make forking unsafe.
        self._environment = {**environment, "OPENBLAS_NUM_THREADS": "1"}
        self._lock = threading.RLock()
        self._requests: socket.socket | None = None
        self._needs: set[str] = set()
        """The modules that any worker has needed. A new spawner imports them ahead."""
        self._closed = threading.Event()
        self._check_is_due = threading.Event()

    def keep_ready(
        self, needs: Iterable[str], is_busy: Callable[[], bool], *, after: timedelta, every: timedelta
    ) -> None:
        """In the background, start the spawner, and replace it when it has died or is out of date.

        :param needs: modules that workers will probably import.
        :param is_busy: whether an operation is under way. Nothing is started then, because the imports would
            compete with it.
        :param after: the delay of the first start, unless a worker is needed sooner.
        :param every: the time between two checks.
        """
        self._needs.update(needs)

        def check() -> None:
            self._closed.wait(after.total_seconds())
            while not self._closed.is_set():
                self._check_is_due.clear()
                with suppress(OSError), self._lock:  # the next operation tries again, and reports
                    if not (is_busy() or self._closed.is_set()):
                        self._request(None)
                self._check_is_due.wait(every.total_seconds())

        threading.Thread(target=check, name="spawner-check", daemon=True).start()

    def import_ahead(self, needs: Iterable[str]) -> None:
        """Add to the `needs` of :meth:`keep_ready`, without waiting for their import."""
        new_needs = set(needs) - self._needs
        if new_needs:
            self._needs |= new_needs
            self._check_is_due.set()

    def start(self, connection: socket.socket, needs: Iterable[str] = ()) -> ForkedWorker | HelperProcess:
        """Start a worker process, which inherits the socket `connection` to talk to the agent.

        :param needs: modules that it will import. The process that forks workers keeps them loaded for later
            ones.
        :raises OSError: no process can be started.
        """
        with self._lock:
            self._needs.update(needs)
            worker = self._request(connection)
            if worker:
                return worker
        # No spawner stays up to date while an installation keeps replacing our files.
        return self._run(connection.fileno(), str(connection.fileno()), self._node)

    def close(self) -> None:
        """Let the spawner, the process that forks workers, exit, as it does when this process ends. Workers
        run on.
        """
        self._closed.set()
        self._check_is_due.set()
        self._dismiss()

    def _dismiss(self) -> None:
        with self._lock:
            if self._requests is not None:
                self._requests.close()
                self._requests = None

    def _request(self, connection: socket.socket | None) -> ForkedWorker | None:
        """Have a spawner that is up to date load the modules, and fork a worker for `connection` if there is
        one. Return that worker.
        """
        request = " ".join(["fork" if connection else "load", *self._needs]).encode()
        connection_fds = [connection.fileno()] if connection else []
        for _attempt in range(2):  # the first spawner may be dead or out of date
            ticket, spawner_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
            reply = pid = b""
            with suppress(OSError):
                with spawner_end:
                    socket.send_fds(self._spawner(), [request], [*connection_fds, spawner_end.fileno()])
                reply, _, pid = ticket.recv(_MESSAGE_BYTES).partition(b" ")
            if reply == b"pid":
                return ForkedWorker(int(pid), ticket)
            ticket.close()
            if reply:
                break
            self._dismiss()
        return None

    def _spawner(self) -> socket.socket:
        if self._requests is None:
            with helper_socket(socket.SOCK_SEQPACKET) as (requests, spawner_fd):
                spawner = self._run(spawner_fd, SPAWNER, self._node, str(spawner_fd), str(time.time_ns()))
            self._requests = requests
            spawner.reap_in_background()
        return self._requests

    def _run(self, fd: int, *arguments: str) -> HelperProcess:
        command = [*self._program, *arguments]
        return HelperProcess(
            "worker", command, stdio=(NULL, INHERIT, INHERIT), fds=[fd], env=self._environment
        )


class _LoadedModules:
    """Detects whether an upgrade has replaced the files of our loaded modules. Old modules must not meet the
    programs and modules of a newer release.

    :param started: when this process began, in nanoseconds since the epoch.
    """

    def __init__(self, started: int) -> None:
        self._started = started
        self._versions: dict[str, tuple[int, int]] = {}
        """By path, the inode and ctime that each module's file had when we first looked."""

    def load(self, names: Iterable[str]) -> bool:
        """Import the named modules. Return False if the file of any loaded module has changed on disk since
        this process started, as after an upgrade.
        """
        for name in names:
            with suppress(Exception):  # the worker that needs it reports why
                importlib.import_module(name)
        for module in list(sys.modules.values()):
            path = getattr(module, "__dict__", {}).get("__file__")
            if not path:
                continue
            inode = changed_at = 0
            with suppress(OSError):
                status = os.stat(path)  # noqa: PTH116 - a Path costs more than the call
                inode = status.st_ino
                changed_at = status.st_ctime_ns
            version = (inode, changed_at)
            if self._versions.setdefault(path, version) != version:
                return False
            # The file may also have been replaced between its import and our first look.
            if self._started < changed_at < time.time_ns():
                return False
        return True


def serve(arguments: Sequence[str], main: Callable[[Sequence[str]], int], modules: Iterable[str]) -> int:
    """Run as the spawner: fork a worker whenever the agent asks, until the agent is gone or cw-snapshot is
    upgraded.

    Returns an exit status, in the spawner and in each worker.

    :param main: what a worker runs, given `FD NODE`.
    :param modules: to import ahead. Importing must start no thread, and keep no pid, time or random number.
    """
    _, node, fd, started = arguments
    comm = rename_process(COMM)
    loaded_modules = _LoadedModules(int(started))
    with socket.socket(fileno=int(fd)) as requests:
        forked = _fork_on_request(requests, loaded_modules) if loaded_modules.load(modules) else None
    if forked is None:
        return 0

    # Only a worker gets here.
    connection, ticket = forked
    rename_process(comm)
    _write_ticket(ticket, f"pid {os.getpid()}")
    status = 1
    try:
        status = main([str(connection), node])
    finally:
        _write_ticket(ticket, str(status))  # the ticket stays open until the process is gone
    # This exit comes once the threads have ended. It skips the unloading of the modules, which would copy the
    # pages that are shared with the spawner.
    atexit.register(os._exit, status)
    return status


def _fork_on_request(requests: socket.socket, loaded_modules: _LoadedModules) -> tuple[int, int] | None:
    """Fork a worker for each request of the agent. In a worker, return its two sockets: one for messages, one
    for its pid and exit status. In the parent, return None when it should exit.
    """
    workers: dict[int, tuple[int, int]] = {}  # pid and ticket, by pidfd
    events = select.poll()
    events.register(requests, select.POLLIN)
    while True:
        ready_fd, _ = events.poll()[0]
        if ready_fd in workers:  # a worker has exited
            pid, ticket = workers.pop(ready_fd)
            _, wait_status = os.waitpid(pid, 0)
            _write_ticket(ticket, str(os.waitstatus_to_exitcode(wait_status)))
            events.unregister(ready_fd)
            os.close(ready_fd)
            os.close(ticket)
            continue

        request, fds, _, _ = socket.recv_fds(requests, _MESSAGE_BYTES, 2)
        if not request:  # the agent has closed its end
            return None
        module_names = request.decode().split()[1:]
        if not loaded_modules.load(module_names):  # out of date, so the agent starts a new spawner
            return None
        if request.startswith(b"load"):
            (ticket,) = fds
            _write_ticket(ticket, "loaded")
            os.close(ticket)
            continue
        connection, ticket = fds
        gc.freeze()  # or a worker's collections would copy every page
        pid = os.fork()
        if pid == 0:
            for pidfd, (_, other_ticket) in workers.items():
                os.close(pidfd)
                os.close(other_ticket)
            for fd in fds:
                os.set_inheritable(fd, False)
            return connection, ticket
        os.close(connection)
        pidfd = os.pidfd_open(pid)
        workers[pidfd] = pid, ticket
        events.register(pidfd, select.POLLIN)


def rename_process(comm: str) -> str:
    """Set this process's name in `ps`, and return the previous one."""
    before = _OWN_COMM.read_text().rstrip("\n")
    _OWN_COMM.write_text(comm)
    return before


def _write_ticket(ticket: int, text: str) -> None:
    with suppress(OSError):  # the agent is gone
        os.write(ticket, text.encode())
