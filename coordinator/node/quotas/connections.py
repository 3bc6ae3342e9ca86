"""Admission control for an agent's unix sockets: decides which connections get a process, and when.

A connection is *queued* until it has sent something; that costs only a descriptor. It is *opening* while its
process reads the request. That process then claims a slot, one of the limited places for requests of that
kind (such as `take` or `stop`), and keeps it until it ends. So requests of one kind never use up the places
of another kind, although the agent itself reads none of them.
"""

from __future__ import annotations

import json
import os
import selectors
import socket
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from cw_snapshot._system.launcher import INHERIT, NULL, HelperMode, HelperProcess, helper_socket
from cw_snapshot.coordinator.host import runtime
from cw_snapshot.coordinator.host.dropped_errors import dropping, log_dropped
from cw_snapshot.coordinator.node.quotas.slots import RateLimiter, SlotCounter, SlotLimit
from cw_snapshot.coordinator.records.owners import of_uid
from cw_snapshot.errors import LimitError
from cw_snapshot.errors.handling import Retry
from cw_snapshot.snapshot.kernel import procfs
from cw_snapshot.snapshot.runtimes.sandboxes import creator_of

QUEUED = SlotLimit("queued connections of a caller", 256, 1024, "start fewer at the same moment.")
OPENING = SlotLimit("requests of a caller that are being read", 16, 128)
REQUEST_SECONDS = 30.0
SLOTS_VARIABLE = "CW_AGENT_SLOTS_FD"
"""The environment variable that gives the process serving a client's connection the descriptor of a socket to
the agent. Over that socket, the process asks the agent to count it against the limit on concurrent requests
of its kind, such as `take`.
"""
_MESSAGE = 4096
HandlerStarter = Callable[[socket.socket, int], AbstractContextManager[int]]
"""Starts the process for a connection, given also the descriptor for `SLOTS_VARIABLE`. Yields its pid, and
ends it afterwards. Raises `OSError` if it can't be started.
"""


@dataclass(frozen=True, slots=True)
class ExecutedHandlers:
    """A `HandlerStarter` that runs `command`, with the connection's descriptor as a last argument."""

    command: Sequence[str]
    environment: Mapping[str, str]

    @contextmanager
    def __call__(self, client: socket.socket, slots_fd: int) -> Iterator[int]:
        process = HelperProcess(
            "connection handler",
            [*self.command, str(client.fileno())],
            HelperMode.SESSION,
            stdio=(NULL, INHERIT, INHERIT),
            fds=[client.fileno(), slots_fd],
            env={**self.environment, SLOTS_VARIABLE: str(slots_fd)},
        )
        try:
            yield process.pid
        finally:
            process.end()


@dataclass(frozen=True, slots=True)
class SocketLimits:
    """The limits on the connections to one of the agent's unix sockets."""

    kinds: Mapping[str, SlotLimit]
    refusal: Callable[[LimitError], Sequence[bytes]]
    """A function that turns a `LimitError` into the packets to send to the refused client. They must make
    sense for any request, since the agent has not read the request.
    """
    rate: RateLimiter | None = None
    container: SlotLimit | None = None
    """The limit on how many connections one container may have to this agent socket at once, whatever their
    requests; None for no such limit.
    """


def request_timeout_error() -> LimitError:
    fix = "run the command again; a client must send its request at once."
    return LimitError("time for a request", f"{REQUEST_SECONDS:g} s", "no whole request yet", fix)


def claim_slot(kind: str, owner: str | None = None) -> None:
    """Ask the agent for a slot: one of the limited places for concurrent requests of this kind, such as
    `take`. Call it once, in the process that the agent has started to serve a client's connection.

    The slot is held until that process ends.

    :param owner: the owner against whose limit it counts; None for the connected client.
    :raises LimitError: no slot is free.
    """
    fd = os.environ.pop(SLOTS_VARIABLE, None)
    if fd is None:  # no `ConnectionServer` has started this process
        return
    with socket.socket(fileno=int(fd)) as agent:
        agent.send(json.dumps([kind, owner]).encode())
        refusal = json.loads(agent.recv(_MESSAGE) or "null")
        if refusal:
            raise LimitError(**refusal, retry=Retry.LATER)


def caller_of(pid: int, uid: int) -> str:
    """Return a string that identifies the user or container behind a connection to the agent. The connection
    counts against that caller's limits until its request has been read.

    The uid or cgroup alone would let one user pose as many and so evade the limits: a user namespace gives a
    user thousands of uids (subuid(5)), and a delegated cgroup any number of cgroups.
    """
    if not pid:
        return "out of sight"
    # A process in a user namespace counts for the user who has created that. If root has, the cgroups tell
    # the containers apart.
    creator_uid = creator_of(pid)
    if creator_uid is not None:
        return of_uid(creator_uid) if creator_uid else _cgroups(pid)
    pid_namespace = procfs.namespace(pid, "pid")
    return of_uid(uid) if pid_namespace == procfs.own_pid_namespace() else f"pid namespace {pid_namespace}"


def _cgroups(pid: int) -> str:
    return os.fsdecode(Path(f"/proc/{pid}/cgroup").read_bytes())


@dataclass(eq=False, slots=True)
class _ClientConnection:
    client: socket.socket
    caller: str
    held: list[tuple[SlotLimit, str]] = field(default_factory=list)
    """The limits that this connection is counted against, each with the owner it is counted for. The last is
    the limit of its current stage: queued, being read, or being served.
    """


class ConnectionServer:
    """Accepts connections on one unix socket and starts a process for each, within the limits.

    :param identify: the pid, uid and gid of a connection's other end.
    """

    def __init__(
        self,
        start_handler: HandlerStarter,
        limits: SocketLimits,
        identify: Callable[[socket.socket], tuple[int, int, int]],
    ) -> None:
        self._start_handler = start_handler
        self._limits = limits
        self._identify = identify
        self._slots = SlotCounter()
        self._events = selectors.DefaultSelector()
        self._silent: dict[_ClientConnection, float] = {}
        """The connections that have sent nothing yet, each with its deadline; the earliest first."""
        self._ready: list[_ClientConnection] = []
        """The connections that have sent something, and wait for room to be read."""

    def serve(self, listener: socket.socket) -> None:
        """Accept connections for ever, and start a process to serve each. Executed ones are children of the
        calling thread.
        """
        self._events.register(listener, selectors.EVENT_READ, partial(self._accept, listener))
        while True:
            deadline = next(iter(self._silent.values()), None)
            timeout = None if deadline is None else deadline - runtime.monotonic()
            for key, _ in self._events.select(timeout):
                key.data()  # the handler that was registered
            self._close_overdue()

    def _close_overdue(self) -> None:
        while self._silent:
            oldest, deadline = next(iter(self._silent.items()))
            if deadline > runtime.monotonic():
                return
            self._stop_listening(oldest)
            self._close(oldest, request_timeout_error())

    def _accept(self, listener: socket.socket) -> None:
        try:
            client, _ = listener.accept()
        except OSError as error:  # out of descriptors or memory
            log_dropped(error)
            runtime.sleep(0.1)
            return
        connection = _ClientConnection(client, "")
        limits = self._limits
        try:
            pid, uid, _ = self._identify(client)
            connection.caller = caller_of(pid, uid)
            if limits.rate:
                limits.rate.count(connection.caller, runtime.monotonic())
            if limits.container and pid:
                self._acquire(
                    connection, limits.container, f"{uid} {procfs.namespace(pid, 'pid')} {_cgroups(pid)}"
                )
            self._acquire(connection, QUEUED, connection.caller)
            self._events.register(client, selectors.EVENT_READ, partial(self._on_readable, connection))
        except LimitError as error:
            self._close(connection, error)
        except (OSError, procfs.ProcessGoneError) as error:
            log_dropped(error)
            self._close(connection)
        else:
            self._silent[connection] = runtime.monotonic() + REQUEST_SECONDS

    def _on_readable(self, connection: _ClientConnection) -> None:
        self._stop_listening(connection)
        if self._slots.has_room(OPENING, connection.caller):
            self._start(connection)
        else:
            self._ready.append(connection)

    def _start_ready(self) -> None:
        for connection in list(self._ready):
            if self._slots.has_room(OPENING, connection.caller):
                self._ready.remove(connection)
                self._start(connection)

    def _start(self, connection: _ClientConnection) -> None:
        self._advance(connection, OPENING, connection.caller)
        try:
            with ExitStack() as undo:
                with connection.client, helper_socket(socket.SOCK_SEQPACKET) as (agent_end, child_fd):
                    pid = undo.enter_context(self._start_handler(connection.client, child_fd))
                undo.enter_context(agent_end)
                pidfd = os.pidfd_open(pid)
                undo.callback(os.close, pidfd)

                # Once all has worked, the same cleanup is put off until the process exits.
                undo_later = ExitStack()
                for fd, handle in (
                    (agent_end.fileno(), partial(self._on_claim, connection, agent_end)),
                    (pidfd, partial(self._on_exit, connection, undo_later)),
                ):
                    self._events.register(fd, selectors.EVENT_READ, handle)
                    undo.callback(self._forget, fd)
                undo_later.push(undo.pop_all())
        except OSError as error:  # out of descriptors, tasks or memory
            log_dropped(error)
            self._close(connection)

    def _on_claim(self, connection: _ClientConnection, channel: socket.socket) -> None:
        if channel.fileno() < 0:  # its process has ended in the same round
            return
        self._forget(channel.fileno())
        with dropping(OSError, ValueError):
            kind, owner = json.loads(channel.recv(_MESSAGE))
            refusal = None
            try:
                if kind in self._limits.kinds:
                    self._advance(connection, self._limits.kinds[kind], owner or connection.caller)
            except LimitError as error:
                refusal = error.fields
            channel.send(json.dumps(refusal).encode())
        self._start_ready()

    def _on_exit(self, connection: _ClientConnection, resources: ExitStack) -> None:
        resources.close()
        self._close(connection)
        self._start_ready()

    def _acquire(self, connection: _ClientConnection, limit: SlotLimit, owner: str) -> None:
        self._slots.acquire(limit, owner)
        connection.held.append((limit, owner))

    def _advance(self, connection: _ClientConnection, limit: SlotLimit, owner: str) -> None:
        """Move a connection to its next stage: take a slot of `limit`, and release the previous stage's."""
        self._acquire(connection, limit, owner)
        self._slots.release(*connection.held.pop(-2))

    def _stop_listening(self, connection: _ClientConnection) -> None:
        del self._silent[connection]
        self._forget(connection.client.fileno())

    def _forget(self, fd: int) -> None:
        with dropping(KeyError):
            self._events.unregister(fd)

    def _close(self, connection: _ClientConnection, why: LimitError | None = None) -> None:
        if why:
            with dropping(OSError):
                for packet in self._limits.refusal(why):
                    connection.client.send(packet, socket.MSG_DONTWAIT)
        connection.client.close()
        while connection.held:
            self._slots.release(*connection.held.pop())
