"""Finds the TCP connection ends that no descriptor holds, so that criu does not dump them: those that wait
for `accept`, and closed ones that have not delivered everything. If the job holds the other end of one, a
restore of it would lose data.

The check costs two requests to sock_diag (0.3 ms), and a third for each port whose queue is not empty.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from ipaddress import ip_address
from pathlib import Path
from socket import IPPROTO_TCP
from typing import Any, NamedTuple, TypedDict

from cw_snapshot._text import first_lines
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.errors.handling import Blame, Retry
from cw_snapshot.snapshot.kernel.net import tcp_diag
from cw_snapshot.snapshot.kernel.net.tcp_diag import DELIVERING, TcpSocket, TcpState
from cw_snapshot.snapshot.network.translation.route_records import Flow

PortPair = tuple[int, int]
"""The local and the remote port of a connection. Unlike its addresses, they
are the same before and after our address translation.
"""


class ConnectionInTransitError(CwError):
    """A TCP connection can't be saved: it has not been accepted yet, or it was closed with data still in
    transit. Both its ends may belong to the job, so the take can't leave the connection out. The job keeps
    running.

    Fix: take again once the job has accepted its connections and read their data. `ss -tn` shows the state
    and the queues of each connection.
    """

    code = "connection-in-transit"
    exit_code = ExitCode.ABORTED
    retry = Retry.AT_ONCE
    blames = Blame.JOB


class InTransitEnd(NamedTuple):
    """One end of a TCP connection that no descriptor holds. It is sent between nodes as a JSON list."""

    local: str
    local_port: int
    remote: str
    remote_port: int
    queued: bool
    """True if this end of the connection waits in a listener's accept queue; false if its process has closed
    it while it still has something to deliver.
    """
    complete: bool
    """Whether this connection waits to be accepted although its client has already sent everything and closed
    it. The client process may have exited by now.
    """
    empty: bool
    """Whether this connection end has nothing but a FIN left to read or to deliver."""

    @property
    def other_end(self) -> PortPair:
        return self.remote_port, self.local_port

    @property
    def within_node(self) -> bool:
        return self.local == self.remote or ip_address(self.remote).is_loopback

    def __str__(self) -> str:
        local = f"{self.local}:{self.local_port}"
        remote = f"{self.remote}:{self.remote_port}"
        if self.queued:
            return f"{remote} -> {local} waits to be accepted"
        return (
            f"{local} -> {remote} is closed, but still has data to deliver that the receiver has no room for"
        )


class DumpedConnections(TypedDict):
    """What a tree's dump has found out about its TCP connections; it is sent to the coordinator."""

    unheld: list[Any]
    """The TCP connection ends that the dump has left out because no descriptor holds them: not yet accepted,
    or closed. Each is an `InTransitEnd` as a list.
    """
    addresses: list[str]
    """The local addresses of the tree's connections."""


def find(listeners: Collection[int]) -> list[InTransitEnd]:
    """Return the TCP connection ends that no descriptor holds: those in the accept queues of these listeners
    (given by inode), and closed sockets that still deliver data. The latter are those of our whole network
    namespace, since the kernel does not say which process closed them.
    """
    # In this order no connection slips through: it goes from SYN_RECV to the queue.
    candidates = tcp_diag.sockets(TcpState.SYN_RECV, *DELIVERING)
    our_listeners = [sock for sock in tcp_diag.sockets(TcpState.LISTEN) if sock.inode in listeners]
    # A listener's `unread` is the length of its accept queue.
    for port in {listener.local_port for listener in our_listeners if listener.unread}:
        candidates += tcp_diag.sockets(TcpState.ESTABLISHED, TcpState.CLOSE_WAIT, port=port)

    ends = []
    for sock in candidates:
        if sock.inode:  # a descriptor holds it
            continue
        if sock.state in DELIVERING or any(
            _belongs_to_listener(listener, sock) for listener in our_listeners
        ):
            ends.append(_from_socket(sock))
    return ends


def _belongs_to_listener(listener: TcpSocket, sock: TcpSocket) -> bool:
    if listener.local.is_unspecified:
        # A listener on :: may accept IPv4 connections too.
        return listener.local_port == sock.local_port and listener.local.version >= sock.local.version
    return listener.local == sock.local and listener.local_port == sock.local_port


def _from_socket(sock: TcpSocket) -> InTransitEnd:
    queued = sock.state not in DELIVERING
    complete = sock.state == TcpState.CLOSE_WAIT
    # A FIN counts as one byte.
    only_fin_to_read = complete and sock.unread <= 1
    only_fin_to_deliver = sock.unacknowledged <= 1
    empty = only_fin_to_read if queued else only_fin_to_deliver
    return InTransitEnd(
        str(sock.local), sock.local_port, str(sock.remote), sock.remote_port, queued, complete, empty
    )


def tcp_sockets_in_images(folder: Path) -> list[Any]:
    """Return the entries of the TCP sockets in criu's images in `folder` (images/sk-inet.proto)."""
    # Reports import this module for its message, and should not load criu's images.
    from cw_snapshot.snapshot.criu import images

    entries = images.load(folder / "files.img", "fdinfo", "file_entry")
    return [entry.isk for entry in entries if entry.isk.proto == IPPROTO_TCP]


def receiving(sockets: Iterable[Any]) -> set[PortPair]:
    """Return the local and remote port of each TCP socket from criu's images that may still receive data from
    its other end.
    """
    return {(sock.src_port, sock.dst_port) for sock in sockets if sock.state in tcp_diag.RECEIVING}


def without_stale(unheld: Iterable[InTransitEnd], held: Collection[Flow]) -> list[InTransitEnd]:
    """Leave out the closed ends that have the addresses and ports of a connection that a tree holds. The peer
    belongs to that connection. The closed socket was left by an earlier incarnation.

    Both arguments have the remote addresses to which packets really go.
    """
    return [
        end
        for end in unheld
        if end.queued or Flow("tcp", end.local, end.local_port, end.remote, end.remote_port) not in held
    ]


def sent_to(unheld: Iterable[InTransitEnd], addresses: Collection[str]) -> list[InTransitEnd]:
    """Leave out the closed ends that deliver to none of these addresses. Ports alone would mislead: a
    restored connection has those of the socket that an earlier incarnation has left for a dead node.
    """
    return [end for end in unheld if end.queued or end.remote in addresses]


def awaited(unheld: Iterable[InTransitEnd], receivers: Collection[PortPair]) -> Iterator[InTransitEnd]:
    """Yield those of the TCP connection ends that a dump left out (`unheld`) whose peer socket still expects
    data from them. `receivers` has the local and remote port of each of the tree's sockets that can still
    receive.
    """
    return (end for end in unheld if end.other_end in receivers)


def refuse(unheld: Iterable[InTransitEnd]) -> None:
    """Raise :class:`ConnectionInTransitError` if `unheld`, the job's connection ends that a dump can't save,
    is not empty.
    """
    lines = evidence_lines(list(unheld))
    if lines:
        raise ConnectionInTransitError(evidence=lines)


def evidence_lines(unheld: Sequence[InTransitEnd], most: int = 5) -> list[str]:
    """Describe up to `most` connection ends, one a line, for an error's evidence."""
    return first_lines([str(end) for end in unheld], most)
