"""The agent's side of one command of an ordinary user.

The command is the usual one. It runs as root in a child, which sees only the user's jobs and snapshots and
never touches the connection. This process relays its output, so that no client can make it wait.

    python -I -m cw_snapshot.cli.user_service FD

The agent calls `offer`, which starts this program for each connection, with that connection as FD. `main`
reads the request and forks. The child checks the user's rights (`_admit`) and runs the command (`_run`). If
the request could not be read, the child gets that error in its place, and reports it like any refusal. The
parent is the `OutputRelay`. `base/user_client.py` is the client, and describes the packets.
"""

from __future__ import annotations

import os
import re
import select
import signal
import socket
import sys
import time
from collections import deque
from contextlib import suppress
from pathlib import Path

from cw_snapshot.cli import main as command_line
from cw_snapshot.cli.base import user_client as packets
from cw_snapshot.cli.base import user_limits
from cw_snapshot.cli.base.command import report_error, wants_json
from cw_snapshot.cli.base.user_rules import ON_OWN_REPOSITORY, OnlyForRootError, UserRequest, check
from cw_snapshot.coordinator.config.settings import Settings, load_settings
from cw_snapshot.coordinator.host import caller_context
from cw_snapshot.coordinator.host.logs.setup import set_up_logging
from cw_snapshot.coordinator.node import caller_confinement, local_socket
from cw_snapshot.coordinator.node.quotas import connections, running_jobs
from cw_snapshot.coordinator.records import audit, requester
from cw_snapshot.coordinator.records.jobs.ids import id_prefixes
from cw_snapshot.coordinator.records.owners import of_uid
from cw_snapshot.errors import CwError, ExitCode, LimitError, SystemFailedError, UsageError
from cw_snapshot.legacy import result_pickles

_BACKLOG = 1 << 20
"""How many bytes of a command's output may wait for the user's client to read them. Beyond that, a command
that changes nothing is made to wait.
"""
_LARGEST_BACKLOG = 16 << 20
"""How many bytes of unread output make a user's client count as gone. This limit is for commands that change
something, which are never made to wait for their client.
"""
_PASSED_VARIABLES = re.compile(
    r"CW_SNAPSHOT_(MAX_PAUSE|COMPRESSION|PASS_ENV)"
    r"|SLURM_(JOB_(ID|PARTITION|ACCOUNT|USER|END_TIME)|ARRAY_(JOB|TASK)_ID)"
)
"""The pattern of the only variables that the command, run as root, gets from the user's environment.
CW_SNAPSHOT_STRICT_START is handled separately.
"""
_STRICT = "CW_SNAPSHOT_STRICT_START"


def offer(path: Path, settings: Settings, config: Path | None) -> None:
    """Start serving ordinary users' commands on this unix socket, until this process ends."""
    environment = {
        name: value for name, value in os.environ.items() if not name.startswith(("SUDO_", "SLURM_"))
    }
    environment |= settings.to_environment() | {"CW_SNAPSHOT_TRUST": "false"}
    if config:
        environment["CW_SNAPSHOT_CONFIG"] = str(config.absolute())
    local_socket.serve(path, __name__, environment, user_limits.limits(settings))


def _receive(connection: socket.socket) -> UserRequest:
    request = bytearray()
    deadline = time.monotonic() + connections.REQUEST_SECONDS
    with suppress(TimeoutError):
        while True:
            seconds_left = deadline - time.monotonic()
            if seconds_left <= 0:
                break
            connection.settimeout(seconds_left)
            packet = connection.recv(packets.PACKET + 1)
            if packet == packets.GO:
                return UserRequest.parse(bytes(request))
            if packet[:1] != packets.REQUEST or not packet[1:]:
                raise UsageError(what="the request to the agent is incomplete")
            request += packet[1:]
            if len(request) > user_limits.LARGEST_REQUEST:
                raise UsageError(
                    what="the command line and environment are past the limit on the size of a user's "
                    f"request, {user_limits.LARGEST_REQUEST >> 20} MiB; pass large values in files"
                )
    raise connections.request_timeout_error()


def _admit(peer: local_socket.SocketPeer, request: UserRequest, settings: Settings) -> None:
    """Check that an ordinary user may run the requested command and is within the limits. Then set up this
    process's environment, cgroups and caller context to run it for that user.
    """
    caller_confinement.refuse_non_local_user(peer)
    values = check(command_line.main, request.words, id_prefixes(peer.uid), nodes=settings.user_nodes)
    connections.claim_slot(user_limits.kind_of(request.words[0], values))
    _refuse_other_locations(request)
    _adopt_user_variables(request, settings)

    command = request.words[0]
    if command in ("run", "restore"):
        caller_confinement.refuse_sandbox(peer)
        if not values.get("nodes"):  # with --nodes, each node counts the user's jobs itself
            running_jobs.check_job_limit(settings, of_uid(peer.uid))
    # What these commands start or read is charged to the user's cgroups. A job can make its log any size.
    if command in ("run", "restore", "logs"):
        caller_confinement.join_cgroups(peer)
    cwd_fd = -1
    if command == "run":
        cwd_fd = os.open(f"/proc/{peer.pid}/cwd", os.O_PATH)
    caller_context.current = caller_confinement.caller_context_of(peer, cwd_fd, request.environment)


def _refuse_other_locations(request: UserRequest) -> None:
    """Refuse a request whose variables name another repository, state directory or cluster. The command has
    the agent's settings, and would silently ignore them.
    """
    for name in ("CW_SNAPSHOT_REPOSITORY", "CW_SNAPSHOT_STATE_DIR", "CW_SNAPSHOT_CLUSTER"):
        value = request.environment.get(name)
        if value and value.rstrip("/") != os.environ.get(name, "").rstrip("/"):
            may_use_own_repository = (
                name == "CW_SNAPSHOT_REPOSITORY" and request.words[0] in ON_OWN_REPOSITORY
            )
            hints = (
                ["to work on that repository with your own rights, name it with --repo"]
                if may_use_own_repository
                else []
            )
            raise OnlyForRootError(what=f"another {name} than the agent's", evidence=hints)


def _adopt_user_variables(request: UserRequest, settings: Settings) -> None:
    """Copy the few variables that a user may set into this process's environment."""
    os.environ |= {
        name: value for name, value in request.environment.items() if _PASSED_VARIABLES.fullmatch(name)
    }
    if not settings.strict_start and _STRICT in request.environment:  # a user can't turn it off
        os.environ[_STRICT] = request.environment[_STRICT]


def _run(
    request_or_error: tuple[local_socket.SocketPeer, UserRequest] | Exception,
    settings: Settings,
    result_fd: int,
) -> int:
    """Run the user's command in the child process, or report why it is refused. Return its exit status."""
    if isinstance(request_or_error, Exception):
        # The request is unread, so only the client knows if it had --json. This placeholder has the error
        # sent as a result too, which such a client prints as JSON.
        request = UserRequest(["connect"], {}, wants_result=True)
    else:
        _, request = request_or_error

    def conclude(result: object, *, denied: bool = False) -> None:
        """Audit a refusal, and send the command's result or error to a client that wants it."""
        if isinstance(result, CwError):
            # Another user's job or snapshot is reported as not found, so audit that too.
            may_be_denial = result.exit_code in (ExitCode.NOT_FOUND, ExitCode.NOT_PERMITTED)
            if denied or may_be_denial:
                audit.denied(settings, request.words[0], result)
        if request.wants_result:
            with os.fdopen(result_fd, "wb") as answer:
                answer.write(result_pickles.dumps(result))

    try:
        if isinstance(request_or_error, Exception):
            raise request_or_error
        _admit(*request_or_error, settings)
    except (CwError, OSError) as error:
        refusal = SystemFailedError(error) if isinstance(error, OSError) else error
        conclude(refusal, denied=True)
        return report_error(refusal, as_json=wants_json(request.words))
    sys.argv[1:] = request.words
    return command_line.run(conclude)


class OutputRelay:
    """Forwards the output of a command that the agent runs for an ordinary user to that user's client. It
    interrupts the command if the client asks for that or is gone.

    :param pipes: for each descriptor from which the command's output is read, the type byte of the packets
        that carry it to the client.
    :param may_wait: the command changes nothing, so a slow client may slow it down.
    """

    def __init__(self, client: socket.socket, child: int, pipes: dict[int, bytes], *, may_wait: bool) -> None:
        self._client = client
        self._child = child
        self._pipes = pipes
        self._is_read_only = may_wait
        self._unsent: deque[bytes] = deque()
        self._backlog = 0
        """The bytes in `_unsent`."""
        self._client_is_gone = False
        """The client has hung up, or we have given up on it. Further output is dropped."""
        self._interrupted = False
        """We have sent the command SIGINT, which we do only once."""
        self._stalled = False
        """We have given up on the client because it has read nothing for too long."""
        self._last_progress = time.monotonic()
        """The monotonic time at which the user's client last accepted a packet of output, or had none
        waiting. It shows when a client has stopped reading.
        """

    def until_end(self) -> int:
        """Forward output until the command ends. Return its exit status, or minus the signal that
        killed it.
        """
        self._client.setblocking(False)
        client = self._client.fileno()
        child_pidfd = os.pidfd_open(self._child)
        while True:
            ready = self._poll(child_pidfd)
            if child_pidfd in ready:
                os.close(child_pidfd)
                _, wait_status = os.waitpid(self._child, 0)
                return os.waitstatus_to_exitcode(wait_status)

            for fd in ready.keys() & self._pipes.keys():
                self._read(fd)
            self._send()
            if self._is_read_only:
                self._give_up_if_stalled()

            client_events = ready.get(client, 0)
            if client_events & select.POLLHUP or self._backlog > _LARGEST_BACKLOG:
                self._client_is_gone = True
            # After its request, any packet from the client counts as INTERRUPT.
            should_interrupt = self._client_is_gone or client_events & select.POLLIN
            if should_interrupt and not self._interrupted:
                self._interrupted = True
                os.kill(self._child, signal.SIGINT)

    def finish(self, status: int) -> None:
        """Send the remaining output and the exit status. The command has ended, so only this process waits
        for the client.
        """
        for fd in list(self._pipes):
            os.set_blocking(fd, False)  # a process that the command started may hold it
            with suppress(BlockingIOError):
                while fd in self._pipes:
                    self._read(fd)
        status_packet = packets.STATUS + b"%d" % status
        self._queue(status_packet)

        poller = select.poll()
        poller.register(self._client, select.POLLOUT)
        self._send()
        while self._unsent:
            poller.poll(self._timeout_ms())
            self._send()
            self._give_up_if_stalled()
        if self._stalled:
            self._report_stall(status_packet)

    def _poll(self, child_pidfd: int) -> dict[int, int]:
        """Wait for the command's end, its output or the client. Return the events by descriptor."""
        poller = select.poll()
        poller.register(child_pidfd, select.POLLIN)

        # While we don't read the command's pipes, they fill up and make it wait.
        is_throttled = self._is_read_only and self._backlog > _BACKLOG
        if not is_throttled:
            for fd in self._pipes:
                poller.register(fd, select.POLLIN)

        if not self._client_is_gone:
            # We notice the client's first packet but never read one, so a flood of packets costs nothing.
            events = 0 if self._interrupted else select.POLLIN
            if self._unsent:
                events |= select.POLLOUT
            poller.register(self._client.fileno(), events)
        return dict(poller.poll(self._timeout_ms() if self._is_read_only else None))

    def _timeout_ms(self) -> float | None:
        """Return how much longer the client may leave its output unread; None if no output waits."""
        seconds_left = self._last_progress + user_limits.UNREAD_SECONDS - time.monotonic()
        return max(0.0, seconds_left) * 1000 if self._unsent else None

    def _give_up_if_stalled(self) -> None:
        is_overdue = self._timeout_ms() == 0
        if is_overdue:
            self._client_is_gone = True
            self._stalled = True
            self._send()  # drops the unsent output

    def _report_stall(self, status: bytes) -> None:
        """Tell a client that has stopped reading, in case it reads again, that output was lost. A command
        that changes a job or snapshot keeps its exit status; one that only reads is reported as failed.
        """
        allowed = f"{user_limits.UNREAD_SECONDS:g} s"
        fix = "write the output to a file, and read it there."
        error = LimitError("time that a client reads nothing", allowed, "output was lost", fix)
        _, text, refusal_status = user_limits.refusal(error)
        with suppress(OSError):
            # The send buffer is full. This makes room, since the kernel doubles the size that it is given.
            size = self._client.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF)
            self._client.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, size)
            self._client.send(text)
            self._client.send(refusal_status if self._is_read_only else status)

    def _queue(self, packet: bytes) -> None:
        if not self._unsent:
            self._last_progress = time.monotonic()
        self._unsent.append(packet)
        self._backlog += len(packet)

    def _read(self, fd: int) -> None:
        data = os.read(fd, packets.PACKET)
        if data:
            self._queue(self._pipes[fd] + data)
        else:
            del self._pipes[fd]

    def _send(self) -> None:
        while self._unsent:
            try:
                if not self._client_is_gone:
                    self._client.send(self._unsent[0])
            except BlockingIOError:
                return
            except OSError:
                self._client_is_gone = True
            self._backlog -= len(self._unsent.popleft())
            self._last_progress = time.monotonic()


def main() -> int:
    connection = socket.socket(fileno=int(sys.argv[1]))
    settings = load_settings(os.environ, {})
    # Log records may be about the machine and other people's jobs, so they go to the agent's own stderr.
    set_up_logging("user-service", stream=os.fdopen(os.dup(2), "w"))
    pid, uid, _ = local_socket.credentials(connection)
    requester.act_for({"uid": uid, "via": caller_context.SOCKET, "pid": pid, **requester.login_of(pid)})

    request_or_error: tuple[local_socket.SocketPeer, UserRequest] | Exception
    try:
        request_or_error = local_socket.peer_of(connection), _receive(connection)
    except (CwError, OSError) as error:
        request_or_error = error

    readers: dict[bytes, int] = {}
    writers: dict[bytes, int] = {}
    for kind in (packets.STDOUT, packets.STDERR, packets.RESULT):
        readers[kind], writers[kind] = os.pipe()
    parent = os.getpid()
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.pthread_sigmask(signal.SIG_SETMASK, {signal.SIGINT})  # until the command starts
    child = os.fork()
    if not child:
        local_socket.die_with(parent, signal.SIGINT)
        connection.close()
        for reader in readers.values():
            os.close(reader)
        os.dup2(writers[packets.STDOUT], 1)
        os.dup2(writers[packets.STDERR], 2)
        return _run(request_or_error, settings, writers[packets.RESULT])

    may_wait = False
    if not isinstance(request_or_error, Exception):
        _, request = request_or_error
        may_wait = request.words[0] not in packets.CHANGING
    relay = OutputRelay(connection, child, {fd: kind for kind, fd in readers.items()}, may_wait=may_wait)
    status = relay.until_end()
    if status == -signal.SIGINT:
        status = ExitCode.ABORTED
    elif status < 0:
        status = 128 - status  # 128 plus the signal, as a shell reports it
    relay.finish(status)
    return 0


if __name__ == "__main__":
    sys.exit(main())
