"""Makes the TCP connections of processes that we are about to kill vanish with them.

The kernel closes a killed process's connections in the orderly way. If the peer's node is dead, such a socket
stays for minutes and repeats its FIN. A restored connection has the same ports and sequence numbers, so it
may accept that FIN. With SO_LINGER and a time of 0, the last close sends one reset and frees the socket
(net/ipv4/tcp.c, __tcp_close). That needs no SOCK_DESTROY, and reaches only what those processes hold.

The lease guard imports this module, so it imports little, and reads /proc without `procfs`.
"""

from __future__ import annotations

import os
import socket
import struct
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress

from cw_snapshot._system.libc import pidfd_getfd

_NO_LINGER = struct.pack("ii", 1, 0)


def prepare(pids: Iterable[int]) -> None:
    """Make each connection that these processes hold end with a reset when it is closed. Call it just before
    they are killed.

    It never raises, because the kill must follow in any case. A socket that we can't reach is closed in the
    orderly way.
    """
    for_each_socket(pids, _prepare_socket)


def for_each_socket(pids: Iterable[int], change: Callable[[socket.socket], None]) -> None:
    """Call `change` with a copy of each socket that these processes hold. An OSError skips that socket."""
    changed_sockets: set[str] = set()
    for pid in pids:
        with suppress(OSError):
            _change_sockets_of(pid, change, changed_sockets)


def descendants(pid: int) -> Iterator[int]:
    """Yield the processes below a process, parents first."""
    parents = [pid]
    while parents:
        for child in _children(parents.pop()):
            parents.append(child)
            yield child


def _children(pid: int) -> list[int]:
    children: list[int] = []
    with suppress(OSError):
        for thread in os.listdir(f"/proc/{pid}/task"):
            path = f"/proc/{pid}/task/{thread}/children"
            with suppress(OSError), open(path, "rb") as listing:  # noqa: PTH123 (pathlib is slow to import)
                children += map(int, listing.read().split())
    return children


def _change_sockets_of(pid: int, change: Callable[[socket.socket], None], changed_sockets: set[str]) -> None:
    """Call `change` with each socket of a process that is not yet in `changed_sockets`, and add it there.
    Forked workers share the sockets of their parent.
    """
    pidfd = os.pidfd_open(pid)
    try:
        for fd in os.listdir(f"/proc/{pid}/fd"):
            with suppress(OSError):  # it was closed meanwhile
                target = os.readlink(f"/proc/{pid}/fd/{fd}")
                if target.startswith("socket:[") and target not in changed_sockets:
                    with _as_socket(pidfd_getfd(pidfd, int(fd))) as borrowed:
                        change(borrowed)
                    changed_sockets.add(target)
    finally:
        os.close(pidfd)


def _as_socket(fd: int) -> socket.socket:
    try:
        # With this flag Python leaves O_NONBLOCK alone, which the job shares. The family only decides how
        # long an address may be.
        return socket.socket(socket.AF_INET6, socket.SOCK_STREAM | socket.SOCK_NONBLOCK, 0, fd)
    except OSError:
        os.close(fd)
        raise


def _prepare_socket(borrowed: socket.socket) -> None:
    """Set SO_LINGER with a time of 0, which only TCP heeds."""
    # A listener may be shared with a service manager, whose later connections would inherit the option.
    if not borrowed.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
        borrowed.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _NO_LINGER)
