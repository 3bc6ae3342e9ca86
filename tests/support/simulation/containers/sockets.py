"""Unix sockets of the type SOCK_SEQPACKET: a standby's connections to its agent, and its tethers."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from tests.support.simulation.scheduler import Machine, Process, Thread, scheduler
from tests.support.simulation.threads import Queue


class PacketSocket:
    """One end of a connection, with the methods of `socket.socket` that an attendant uses."""

    def __init__(self, creator: Process) -> None:
        self.creator = creator
        """The process that has connected. SO_PEERCRED names it."""
        self.peer = self
        self.messages: deque[bytes] = deque()
        self.on_hangup: list[Callable[[], object]] = []
        self.descriptors = 1
        self._peer_is_done = False
        self._timeout: float | None = None
        self._waiters: list[Thread] = []

    @classmethod
    def pair(cls) -> tuple[PacketSocket, PacketSocket]:
        ours = cls(scheduler.process)
        theirs = cls(scheduler.process)
        ours.peer = theirs
        theirs.peer = ours
        return ours, theirs

    def __enter__(self) -> PacketSocket:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def settimeout(self, seconds: float) -> None:
        self._timeout = seconds

    def send(self, message: bytes) -> None:
        scheduler.call(f"send {message.partition(b' ')[0].decode()}")
        if not self.peer.descriptors:
            raise BrokenPipeError
        self.put(message)

    def put(self, message: bytes) -> None:
        """Send a message, at which no fault strikes."""
        self.peer.messages.append(message)
        scheduler.wake_all(self.peer._waiters)

    def recv(self, _size: int = 0) -> bytes:
        if not scheduler.wait_until(
            lambda: self.messages or self._peer_is_done, self._waiters, self._timeout
        ):
            raise TimeoutError
        return self.messages.popleft() if self.messages else b""

    def shutdown(self, _how: int = 0) -> None:
        self.peer._peer_is_done = True
        scheduler.wake_all(self.peer._waiters)

    def close(self) -> None:
        """Close one descriptor. The peer notices only the last."""
        self.descriptors -= 1
        if not self.descriptors:
            self.shutdown()
            for notice in self.peer.on_hangup:
                notice()


class PacketListener:
    """Stands in for the socket of `local_socket.listen`.

    :param listeners: has its way to connect, by its machine, for as long as its process lives.
    """

    def __init__(self, listeners: dict[Machine, Callable[[PacketSocket], None]], _path: object) -> None:
        self._listeners = listeners
        self._connections = Queue()

    def listen(self, _backlog: int) -> None:
        server = scheduler.process

        def connect(connection: PacketSocket) -> None:
            server.at_exit.append(connection.shutdown)
            self._connections.put(connection)

        self._listeners[server.machine] = connect
        server.at_exit.append(lambda: self._listeners.pop(server.machine))

    def accept(self) -> tuple[PacketSocket, str]:
        return self._connections.get(), ""


class HangupPoll:
    """Stands in for a `select.poll` that waits for POLLRDHUP."""

    def register(self, connection: PacketSocket, _events: int) -> None:
        self._connection = connection

    def poll(self) -> None:
        connection = self._connection
        scheduler.wait_until(lambda: connection._peer_is_done, connection._waiters, None)
