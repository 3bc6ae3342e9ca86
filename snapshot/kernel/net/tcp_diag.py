"""Listing the TCP sockets of our network namespace, including those that no descriptor holds, with
sock_diag(7).

We use it instead of /proc/net/tcp because it lets the kernel filter by state: a busy server has tens of
thousands of sockets in TIME_WAIT.
"""

from __future__ import annotations

import errno
import os
import socket
import struct
from collections.abc import Iterable
from enum import IntEnum
from ipaddress import IPv4Address, IPv6Address
from typing import NamedTuple

from cw_snapshot.snapshot.kernel.net.netlink import (
    BY_FAMILY,
    REQUEST,
    REQUEST_ALL,
    REQUEST_WITH_ACK,
    request,
    sock_diag,
)

Address = IPv4Address | IPv6Address

# linux/sock_diag.h and linux/inet_diag.h
_BOTH_FAMILIES = 18  # TCPDIAG_GETSOCK, the older request
_DESTROY = 21
_REQUEST_HEAD = struct.Struct("=BB2xI")
"""The start of struct inet_diag_req_v2: family, protocol, and a bit mask of states."""
_ENDS = struct.Struct("!HH16s16s4x")
"""struct inet_diag_sockid without its cookie: local and remote port, local and remote address."""
_ANY_COOKIE = b"\xff" * 8
_ID = slice(4, 52)
"""Where an answer has its inet_diag_sockid. That ends with the cookie, the kernel's number for the socket."""
_QUEUES_AND_INODE = struct.Struct("=56xII4xI")
_ATTRIBUTE = struct.Struct("=HH")
_INFO = 2
_LAST_DATA = struct.Struct("=44xI4xI")
"""tcpi_last_data_sent and tcpi_last_data_recv of struct tcp_info (linux/tcp.h)."""


class TcpState(IntEnum):
    """The TCP states of include/net/tcp_states.h."""

    ESTABLISHED = 1
    SYN_SENT = 2
    SYN_RECV = 3
    FIN_WAIT1 = 4
    FIN_WAIT2 = 5
    TIME_WAIT = 6
    CLOSE = 7
    CLOSE_WAIT = 8
    LAST_ACK = 9
    LISTEN = 10
    CLOSING = 11


RECEIVING = (TcpState.ESTABLISHED, TcpState.FIN_WAIT1, TcpState.FIN_WAIT2)
"""The connected states in which the other end's FIN has not arrived."""
DELIVERING = (TcpState.FIN_WAIT1, TcpState.CLOSING, TcpState.LAST_ACK)
"""The states after a close or shutdown in which the other end has not acknowledged everything."""


class TcpSocket(NamedTuple):
    """One TCP socket as sock_diag reports it. IPv4-mapped addresses are given as plain IPv4."""

    local: Address
    local_port: int
    remote: Address
    remote_port: int
    state: int
    unread: int
    """Bytes received but not read, plus one for a FIN. For a listener: the connections in its
    accept queue.
    """
    unacknowledged: int
    """Bytes sent but not acknowledged, plus one for a FIN."""
    inode: int
    """The socket's inode number; 0 if it has not been accepted yet, or has been closed."""


def sockets(*states: TcpState, port: int = 0) -> list[TcpSocket]:
    """Return the TCP sockets that are in one of these states.

    :param port: only those with this local port.
    :raises OSError: the kernel lacks CONFIG_INET_TCP_DIAG, which criu needs too.
    """
    state_mask = sum(1 << state for state in states)
    query = bytes(4) + _ENDS.pack(port, 0, b"", b"") + _ANY_COOKIE + struct.pack("=II", state_mask, 0)
    with sock_diag() as link:
        # The older request walks the kernel's table once for both families.
        return list(map(_parsed, request(link, _BOTH_FAMILIES, REQUEST_ALL, query)))


def quiet_times() -> dict[int, tuple[int, int]]:
    """Return, by inode, the milliseconds since each connection has last sent data, and received data."""
    states = sum(1 << state for state in (*RECEIVING, TcpState.CLOSE_WAIT))
    # The request's fourth byte, idiag_ext, asks for struct tcp_info as an attribute of each answer.
    extensions = bytes([0, 0, 0, 1 << (_INFO - 1)])
    query = extensions + bytes(_ENDS.size) + _ANY_COOKIE + struct.pack("=II", states, 0)
    times = {}
    with sock_diag() as link:
        for answer in request(link, _BOTH_FAMILIES, REQUEST_ALL, query):
            *_, inode = _QUEUES_AND_INODE.unpack_from(answer)
            offset = _QUEUES_AND_INODE.size
            while offset < len(answer):
                size, kind = _ATTRIBUTE.unpack_from(answer, offset)
                if kind == _INFO:
                    times[inode] = _LAST_DATA.unpack_from(answer, offset + _ATTRIBUTE.size)
                offset += (size + 3) & ~3  # padded to a multiple of 4
    return times


def destroy_closed(connections: Iterable[tuple[Address, int, Address, int]]) -> None:
    """Destroy the kernel's remaining sockets of closed connections with these local and remote ends. That has
    no effect on a kernel without CONFIG_INET_DIAG_DESTROY, nor before Linux 6.0 on sockets in TIME_WAIT.
    """
    closed_states = (*DELIVERING, TcpState.FIN_WAIT2, TcpState.TIME_WAIT)
    with sock_diag() as link:
        for local, local_port, remote, remote_port in connections:
            family = socket.AF_INET if local.version == 4 else socket.AF_INET6
            head = _REQUEST_HEAD.pack(family, socket.IPPROTO_TCP, 0)
            ends = _ENDS.pack(local_port, remote_port, local.packed, remote.packed)
            try:
                answer = next(request(link, BY_FAMILY, REQUEST, head + ends + _ANY_COOKIE))
                sock = _parsed(answer)
                if sock.state in closed_states and not sock.inode:
                    # The cookie makes sure that it is still that socket.
                    cookie = answer[_ID][-len(_ANY_COOKIE) :]
                    list(request(link, _DESTROY, REQUEST_WITH_ACK, head + ends + cookie))
            except OSError as error:
                if error.errno not in (errno.ENOENT, errno.ESTALE, errno.EOPNOTSUPP):
                    raise


def can_destroy_time_wait() -> bool:
    """Return whether this kernel lets us destroy closed TCP sockets in every state, including TIME_WAIT."""
    with sock_diag() as link:
        head = _REQUEST_HEAD.pack(socket.AF_INET, socket.IPPROTO_TCP, 0)
        no_such_socket = head + bytes(_ENDS.size) + _ANY_COOKIE
        try:
            list(request(link, _DESTROY, REQUEST_WITH_ACK, no_such_socket))
        except OSError as error:
            # Only a kernel that can destroy sockets looks for this one. TIME_WAIT also needs Linux 6.0.
            return error.errno == errno.ENOENT and int(os.uname().release.partition(".")[0]) >= 6
    return False


def _parsed(answer: bytes) -> TcpSocket:
    family, state = answer[:2]
    local_port, remote_port, raw_local, raw_remote = _ENDS.unpack_from(answer, _ID.start)
    local = _address(family, raw_local)
    remote = _address(family, raw_remote)
    return TcpSocket(local, local_port, remote, remote_port, state, *_QUEUES_AND_INODE.unpack_from(answer))


def _address(family: int, raw: bytes) -> Address:
    if family == socket.AF_INET:
        return IPv4Address(raw[:4])
    address = IPv6Address(raw)
    return address.ipv4_mapped or address
