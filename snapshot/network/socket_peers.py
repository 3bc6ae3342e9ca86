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
from cw_snapshot.snapshot.kernel.procfs import PROC, ProcessGoneError, descriptors, socket_rows
from cw_snapshot.snapshot.network.netns import network_of
from cw_snapshot.snapshot.network.translation.real_addresses import AddressResolver
from cw_snapshot.snapshot.network.translation.route_records import Flow

_ESTABLISHED = {"01", "04", "05", "08"}
"""States of /proc/net/tcp with a living other end: established, fin-wait-1 and -2, close-wait."""

_LISTEN = "0A"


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
        if words[3] in _ESTABLISHED:
            yield TcpConnection(
                _address(words[1]), _address(words[2]), int(words[9]), queues.is_idle_row(words)
            )


def flows() -> set[Flow]:
    """Return the protocol, addresses and ports of every TCP and UDP socket of our network namespace, in any
    state.
    """
    all_flows: set[Flow] = set()
    for name in ("tcp", "tcp6", "udp", "udp6"):
        with suppress(FileNotFoundError):  # no IPv6
            rows = socket_rows("thread-self", name)
            all_flows.update(Flow(name[:3], *_address(words[1]), *_address(words[2])) for words in rows)
    return all_flows


def bound_to(kind: str, port: int) -> Iterator[int]:
    """Yield the inodes of the `tcp` or `udp` sockets in this thread's network namespace that are bound to
    `port`.
    """
    for name in (kind, f"{kind}6"):
        with suppress(FileNotFoundError):  # no IPv6
            rows = socket_rows("thread-self", name)
            yield from (int(words[9]) for words in rows if _address(words[1])[1] == port)


def listening_addresses(pid: int) -> list[str]:
    """Return the local address of each TCP listener that a process holds."""
    open_targets = {descriptor.target for descriptor in descriptors(pid)}
    return [
        _address(w[1])[0] for w in _tcp_rows(pid) if w[3] == _LISTEN and f"socket:[{w[9]}]" in open_targets
    ]


def tcp_to_outside(pid: int, ours: Collection[int]) -> list[TcpConnection]:
    """Return the connections with one end among the sockets `ours` (inodes) and the other elsewhere. If the
    job has migrated, they show the real remote address.
    """
    connections = list(tcp_connections(pid))
    resolver = AddressResolver(pid)
    if resolver.translates:
        connections = [
            replace(
                connection,
                remote=(
                    resolver.remote(Flow("tcp", *connection.local, *connection.remote)),
                    connection.remote[1],
                ),
            )
            for connection in connections
        ]
    # One that nobody has accepted yet has no inode.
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
    rows = (line.split(maxsplit=7) for line in lines)
    return {words[7] for words in rows if len(words) == 8 and int(words[3], 16) & _ACCEPTS}
