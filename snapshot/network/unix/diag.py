"""Lists unix sockets through the kernel's sock_diag(7) (net/unix/diag.c)."""

from __future__ import annotations

import os
import socket
import struct
from collections.abc import Container, Iterable
from contextlib import suppress
from dataclasses import dataclass

from cw_snapshot.snapshot.kernel.net import netlink

# Unix sockets share these states with TCP (include/net/tcp_states.h).
ESTABLISHED = 1
LISTEN = 10
ANY_STATE = 0xFFFFFFFF

_SHOW = 0x01 | 0x04 | 0x08 | 0x10
"""The flags that ask sock_diag for a unix socket's name, peer, unaccepted connections and queue lengths:
UDIAG_SHOW_NAME, _PEER, _ICONS and _RQLEN.
"""
# The attributes of an answer (linux/unix_diag.h).
_NAME = 0
_PEER = 2
_ICONS = 3
_RQLEN = 4
_SHUTDOWN = 6
_REQUEST = struct.Struct("=BBHIIIII")
"""struct unix_diag_req: family, protocol, padding, states, inode, what to show, and a cookie of two words."""
_MESSAGE = struct.Struct("=xBBxI8x")
"""The type, state and inode in struct unix_diag_msg."""


@dataclass(frozen=True, slots=True)
class UnixSocket:
    """One unix socket as sock_diag reports it."""

    inode: int
    type: int
    state: int
    name: bytes = b""
    """The name that it is bound to. An accepted socket has its listener's."""
    peer: int = 0
    """Inode of the other end; 0 also if that is closed, or not accepted yet."""
    waiting: tuple[int, ...] = ()
    """For a listener, the inodes of the clients that it has not accepted; 0 for one that is closed."""
    unread: int = 0
    unsent: int = 0
    """The kernel memory, in bytes, of the data that this socket has sent and its other end has not read yet;
    0 if everything was read.
    """
    shutdown: int = 0


def name_text(name: bytes) -> str:
    """Format a socket's name as /proc/net/unix does: an abstract one begins with `@`."""
    shown = name.replace(b"\0", b"@") if name[:1] == b"\0" else name.partition(b"\0")[0]
    return shown.decode(errors="backslashreplace")


def path_of(name: bytes) -> str:
    """Return the path in a socket's name; "" for an abstract name."""
    return os.fsdecode(name.partition(b"\0")[0])


def parse(answers: Iterable[bytes], only: Container[int] | None = None) -> dict[int, UnixSocket]:
    """Parse the bodies of sock_diag's answers into sockets, by inode.

    :param only: the inodes of interest.
    """
    sockets = {}
    for body in answers:
        if len(body) < _MESSAGE.size:
            continue
        type_, state, inode = _MESSAGE.unpack_from(body)
        if only is not None and inode not in only:
            continue

        # Numbers that an answer lacks count as 0.
        attributes = netlink.attributes(body[_MESSAGE.size :])
        queue_lengths = _words(attributes.get(_RQLEN, b""))
        unread, unsent = [*queue_lengths, 0, 0][:2]
        peer_words = _words(attributes.get(_PEER, b""))
        peer = peer_words[0] if peer_words else 0
        shutdown_bytes = attributes.get(_SHUTDOWN, b"")
        shutdown = shutdown_bytes[0] if shutdown_bytes else 0
        name = attributes.get(_NAME, b"")
        waiting = _words(attributes.get(_ICONS, b""))
        sockets[inode] = UnixSocket(inode, type_, state, name, peer, waiting, unread, unsent, shutdown)
    return sockets


def list_sockets(states: int = ANY_STATE, only: Container[int] | None = None) -> dict[int, UnixSocket]:
    """List the unix sockets of this thread's network namespace, by inode. The result is empty without
    CONFIG_UNIX_DIAG, which criu needs too.

    :param states: a bit for each state of interest.
    """
    request = _REQUEST.pack(socket.AF_UNIX, 0, 0, states, 0, _SHOW, 0xFFFFFFFF, 0xFFFFFFFF)
    with suppress(FileNotFoundError), netlink.sock_diag() as link:
        return parse(netlink.request(link, netlink.BY_FAMILY, netlink.REQUEST_ALL, request), only)
    return {}


def _words(data: bytes) -> tuple[int, ...]:
    return struct.unpack_from(f"={len(data) // 4}I", data)
