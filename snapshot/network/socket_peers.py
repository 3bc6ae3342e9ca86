"""Lists sockets and their peers from /proc/net, to find the connections that leave a job.

Source: Documentation/networking/proc_net_tcp.rst.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from ipaddress import ip_address

from cw_snapshot.snapshot.kernel.net import queues, tcp_diag
from cw_snapshot.snapshot.kernel.procfs import PROC, ProcessGoneError, socket_rows
from cw_snapshot.snapshot.network.netns import network_of
from cw_snapshot.snapshot.network.translation.real_addresses import AddressResolver
from cw_snapshot.snapshot.network.translation.route_records import Flow

_ESTABLISHED = {"01", "04", "05", "08", "09", "0B"}
"""States of /proc/net/tcp with a living other end: established, fin-wait-1 and -2, close-wait, last-ack and
closing. In the last two, both ends have shut down, and bytes are still on their way.
"""
_TIME_WAIT = "06"
_LISTEN = "0A"

# The columns of /proc/net/tcp and /proc/net/udp.
_LOCAL = 1
_REMOTE = 2
_STATE = 3
_INODE = 9


@dataclass(frozen=True, slots=True)
class TcpConnection:
    """A living TCP connection, as /proc/PID/net/tcp shows it."""

    local: tuple[str, int]
    remote: tuple[str, int]
    inode: int
    idle: bool = True
    """Whether no transfer is in progress."""

    def __str__(self) -> str:
        return f"{self.local[0]}:{self.local[1]} -> {self.remote[0]}:{self.remote[1]}"


def _address(text: str) -> tuple[str, int]:
    """Parse an endpoint such as `0100007F:1F90`. The address consists of 32-bit words in host byte order."""
    digits, port = text.split(":")
    words = [int(digits[start : start + 8], 16) for start in range(0, len(digits), 8)]
    address = ip_address(struct.pack(f"={len(words)}I", *words))
    mapped = getattr(address, "ipv4_mapped", None)
    return str(mapped or address), int(port, 16)


def _tcp_rows(pid: int) -> Iterator[list[str]]:
    for name in ("tcp", "tcp6"):
        with suppress(OSError):
            yield from socket_rows(pid, name)


def tcp_connections(pid: int) -> Iterator[TcpConnection]:
    """Yield the live TCP connections of a process's network namespace."""
    for words in _tcp_rows(pid):
        if words[_STATE] in _ESTABLISHED:
            yield TcpConnection(
                _address(words[_LOCAL]),
                _address(words[_REMOTE]),
                int(words[_INODE]),
                queues.is_idle_row(words),
            )


@dataclass(frozen=True, slots=True)
class TcpPorts:
    """The TCP servers of a network namespace, and those to which it has just talked."""

    listening: dict[int, int]
    """The port of each listener, by its inode."""
    called: set[int]
    """The server's port of each connection in TIME_WAIT. The end that has closed first stays so for 60 s."""

    @classmethod
    def of(cls, pid: int) -> TcpPorts:
        rows = [(words, _address(words[_LOCAL])[1]) for words in _tcp_rows(pid)]
        listening = {int(words[_INODE]): port for words, port in rows if words[_STATE] == _LISTEN}
        served = set(listening.values())
        closed = ((port, _address(words[_REMOTE])[1]) for words, port in rows if words[_STATE] == _TIME_WAIT)
        return cls(listening, {local if local in served else remote for local, remote in closed})


def flows() -> set[Flow]:
    """Return the protocol, addresses and ports of every TCP and UDP socket of our network namespace, in any
    state.
    """
    all_flows: set[Flow] = set()
    for name in ("tcp", "tcp6", "udp", "udp6"):
        with suppress(FileNotFoundError):  # no IPv6
            rows = socket_rows("thread-self", name)
            kind = name.removesuffix("6")
            all_flows.update(
                Flow(kind, *_address(words[_LOCAL]), *_address(words[_REMOTE])) for words in rows
            )
    return all_flows


def bound_to(kind: str, port: int) -> Iterator[int]:
    """Yield the inodes of the `tcp` or `udp` sockets in this thread's network namespace that are bound to
    `port`.
    """
    for name in (kind, f"{kind}6"):
        with suppress(FileNotFoundError):  # no IPv6
            rows = socket_rows("thread-self", name)
            for words in rows:
                _, local_port = _address(words[_LOCAL])
                if local_port == port:
                    yield int(words[_INODE])


def _with_real_remote(connection: TcpConnection, resolver: AddressResolver) -> TcpConnection:
    real_address = resolver.remote(Flow("tcp", *connection.local, *connection.remote))
    _, remote_port = connection.remote
    return replace(connection, remote=(real_address, remote_port))


def tcp_to_outside(pid: int, ours: Collection[int]) -> list[TcpConnection]:
    """Return the connections with one end among the sockets `ours` (inodes) and the other elsewhere. If the
    job has migrated, they show the real remote address.
    """
    connections = list(tcp_connections(pid))
    resolver = AddressResolver(pid)
    if resolver.translates:
        connections = [_with_real_remote(connection, resolver) for connection in connections]
    # A connection that nobody has accepted yet has no inode.
    inside = {
        (connection.local, connection.remote)
        for connection in connections
        if connection.inode in ours or not connection.inode
    }
    outside = [
        connection
        for connection in connections
        if connection.inode in ours and (connection.remote, connection.local) not in inside
    ]
    streams = streaming_inodes(pid) if outside else set()
    return [
        replace(connection, idle=False) if connection.inode in streams else connection
        for connection in outside
    ]


def streaming_inodes(pid: int) -> set[int]:
    """Return the inodes of the connections in a process's network namespace that carry a stream."""
    with suppress(OSError, ProcessGoneError), network_of(pid):  # preflight reports both
        return {inode for inode, quiet in tcp_diag.quiet_times().items() if queues.is_stream(*quiet)}
    return set()


_ACCEPTS = 0x10000
"""The flag of a listener in /proc/net/unix (__SO_ACCEPTCON; net/unix/af_unix.c, unix_seq_show)."""


def unix_listeners(pid: int) -> set[str]:
    """Return the names at which unix sockets listen in a process's network namespace."""
    lines = os.fsdecode((PROC / str(pid) / "net" / "unix").read_bytes()).split("\n")[1:]
    # The columns are Num, RefCount, Protocol, Flags, Type, St, Inode and, for a bound socket, Path.
    rows = (line.split(maxsplit=7) for line in lines)
    return {words[7] for words in rows if len(words) == 8 and int(words[3], 16) & _ACCEPTS}
