"""Resets, on a migration's source, the connections to processes outside the job.

The source closes all its other connections in silence, because they live on. A client that only waits for an
answer sends nothing, so it would never learn that its connection is gone.
"""

from __future__ import annotations

import socket
from collections.abc import Iterable, Sequence
from ipaddress import ip_address
from typing import Any

from cw_snapshot._system.libc import LIBC
from cw_snapshot.snapshot.kernel.net import abortive_close
from cw_snapshot.snapshot.network import lock
from cw_snapshot.snapshot.network.addresses import unmapped

_NO_ADDRESS = bytes(16)
"""A struct sockaddr of the family AF_UNSPEC. To connect to it aborts a connection (connect(2))."""


def reset(table: str, pids: Iterable[int], ends: Iterable[Sequence[Any]]) -> None:
    """Send a reset on some connections of a paused tree. Call it after the commit. Idempotent.

    :param table: the nftables table that drops the tree's packets.
    :param ends: the local address and port, and the remote address and port, of each connection.
    """
    to_reset = {_connection(*fields) for fields in ends}
    # Packets must pass in both directions. A peer that lacks our last bytes answers a reset with an ACK, and
    # accepts only the reset that answers this ACK (RFC 5961).
    lock.exempt(table, to_reset)

    def abort(borrowed: socket.socket) -> None:
        is_tcp = borrowed.getsockopt(socket.SOL_SOCKET, socket.SO_PROTOCOL) == socket.IPPROTO_TCP
        is_ip = borrowed.getsockopt(socket.SOL_SOCKET, socket.SO_DOMAIN) in (socket.AF_INET, socket.AF_INET6)
        if not (is_tcp and is_ip):
            return
        local, local_port, *_ = borrowed.getsockname()
        remote, remote_port, *_ = borrowed.getpeername()
        if _connection(local, local_port, remote, remote_port) in to_reset:
            LIBC.connect(borrowed.fileno(), _NO_ADDRESS, len(_NO_ADDRESS))

    abortive_close.for_each_socket(pids, abort)


def _connection(local: str, local_port: int, remote: str, remote_port: int) -> lock.Connection:
    return lock.Connection(unmapped(ip_address(local)), local_port, unmapped(ip_address(remote)), remote_port)
