"""Unix sockets as the kernel lists them: sock_diag(7) and net/unix/diag.c."""

from __future__ import annotations

import os
import socket
import struct
from collections.abc import Container, Iterator
from dataclasses import dataclass

ESTABLISHED, LISTEN = 1, 10
"""include/net/tcp_states.h."""
ANY_STATE = 0xFFFFFFFF

_NETLINK_SOCK_DIAG, _SOCK_DIAG_BY_FAMILY = 4, 20
_NLM_F_REQUEST_DUMP = 0x301
_NLMSG_DONE, _NLMSG_ERROR = 3, 2
_SHOW = 0x01 | 0x04 | 0x08 | 0x10
"""UDIAG_SHOW_NAME, _PEER, _ICONS and _RQLEN."""
_NAME, _PEER, _ICONS, _RQLEN, _SHUTDOWN = 0, 2, 3, 4, 6
_HEADER = struct.Struct("=IHHII")
_REQUEST = struct.Struct("=BBHIIIII")
_MESSAGE = struct.Struct("=xBBxI8x")
_ATTRIBUTE = struct.Struct("=HH")
_ANSWER_SECONDS = 5


@dataclass(frozen=True, slots=True)
class UnixSocket:
    """One socket."""

    inode: int
    type: int
    state: int
    name: bytes = b""
    """An accepted socket has that of its listener."""
    peer: int = 0
    """Inode of the other end; 0 also if that is closed, or not accepted yet."""
    waiting: tuple[int, ...] = ()
    """For a listener, the inodes of the clients that it has not accepted; 0 for one that is closed."""
    unread: int = 0
    unsent: int = 0
    """Not 0 while the other end has not read all that this one sent."""
    shutdown: int = 0


def name_text(name: bytes) -> str:
    """A socket's name as /proc/net/unix shows it: an abstract one begins with `@`."""
    shown = name.replace(b"\0", b"@") if name[:1] == b"\0" else name.partition(b"\0")[0]
    return shown.decode(errors="backslashreplace")


def path_of(name: bytes) -> str:
    """The path in a socket's name; empty for an abstract one."""
    return os.fsdecode(name.partition(b"\0")[0])


def messages(data: bytes) -> Iterator[tuple[int, bytes]]:
    """The type and body of each netlink message."""
    at = 0
    while at + _HEADER.size <= len(data):
        length, kind, _, _, _ = _HEADER.unpack_from(data, at)
        yield kind, data[at + _HEADER.size : at + length]
        at += _aligned(max(length, _HEADER.size))


def parse(data: bytes, only: Container[int] | None = None) -> dict[int, UnixSocket]:
    """The sockets in the kernel's answers, by inode.

    :param only: the inodes of interest.
    """
    found = {}
    for kind, body in messages(data):
        if kind == _SOCK_DIAG_BY_FAMILY and len(body) >= _MESSAGE.size:
            type_, state, inode = _MESSAGE.unpack_from(body)
            if only is None or inode in only:
                has = dict(_attributes(body[_MESSAGE.size :]))
                unread, unsent, *_ = (*_words(has.get(_RQLEN, b"")), 0, 0)
                peer, *_ = (*_words(has.get(_PEER, b"")), 0)
                shutdown = sum(has.get(_SHUTDOWN, b"")[:1])
                waiting = _words(has.get(_ICONS, b""))
                name = has.get(_NAME, b"")
                found[inode] = UnixSocket(inode, type_, state, name, peer, waiting, unread, unsent, shutdown)
    return found


def listed(states: int = ANY_STATE, only: Container[int] | None = None) -> dict[int, UnixSocket]:
    """The unix sockets of this thread's network namespace, as in :func:`parse`.

    :param states: a bit for each state of interest.
    """
    request = _REQUEST.pack(socket.AF_UNIX, 0, 0, states, 0, _SHOW, 0xFFFFFFFF, 0xFFFFFFFF)
    size = _HEADER.size + len(request)
    found: dict[int, UnixSocket] = {}
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_SOCK_DIAG) as kernel:
        kernel.settimeout(_ANSWER_SECONDS)
        kernel.send(_HEADER.pack(size, _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST_DUMP, 1, 0) + request)
        while True:
            data = kernel.recv(1 << 16)
            found |= parse(data, only)
            if any(kind in (_NLMSG_DONE, _NLMSG_ERROR) for kind, _ in messages(data)):
                return found


def _aligned(length: int) -> int:
    return -(-length // 4) * 4


def _attributes(data: bytes) -> Iterator[tuple[int, bytes]]:
    at = 0
    while at + _ATTRIBUTE.size <= len(data):
        length, kind = _ATTRIBUTE.unpack_from(data, at)
        yield kind, data[at + _ATTRIBUTE.size : at + length]
        at += _aligned(max(length, _ATTRIBUTE.size))


def _words(data: bytes) -> tuple[int, ...]:
    return struct.unpack_from(f"={len(data) // 4}I", data)
