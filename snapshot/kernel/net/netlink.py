"""Netlink's messages and attributes (netlink(7)), and requests to sock_diag(7)."""

from __future__ import annotations

import os
import socket
import struct
from collections.abc import Iterator

# linux/netlink.h and linux/sock_diag.h
REQUEST = 1
REQUEST_WITH_ACK = 5
REQUEST_ALL = 0x301
BY_FAMILY = 20
NESTED = 0x8000
ATTRIBUTE = struct.Struct("=HH")
_NETLINK_SOCK_DIAG = 4
_ERROR = 2
_DONE = 3
_HEADER = struct.Struct("=IHHII")


def messages(data: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the type and body of each netlink message in `data`."""
    offset = 0
    while offset + _HEADER.size <= len(data):
        length, kind, *_ = _HEADER.unpack_from(data, offset)
        yield kind, data[offset + _HEADER.size : offset + length]
        # Messages are padded to a multiple of 4 bytes. The minimum keeps a length of 0 from looping for ever.
        offset += max(length + -length % 4, _HEADER.size)


def attributes(data: bytes) -> dict[int, bytes]:
    """Parse a sequence of netlink attributes, and return their payloads by type."""
    payloads = {}
    offset = 0
    while offset + ATTRIBUTE.size <= len(data):
        length, kind = ATTRIBUTE.unpack_from(data, offset)
        payloads[kind & ~NESTED] = data[offset + ATTRIBUTE.size : offset + length]
        offset += max(length + -length % 4, ATTRIBUTE.size)
    return payloads


def sock_diag() -> socket.socket:
    """Open a socket for :func:`request` in this thread's network namespace."""
    return socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_SOCK_DIAG)


def request(link: socket.socket, kind: int, flags: int, body: bytes) -> Iterator[bytes]:
    """Send a sock_diag request, and yield the body of each answer. If it asks for one socket and not for a
    dump, read only the first answer.

    :raises OSError: the kernel's error.
    """
    link.send(_HEADER.pack(_HEADER.size + len(body), kind, flags, 0, 0) + body)
    while True:
        for answer_kind, answer in messages(link.recv(1 << 16)):
            if answer_kind in (_ERROR, _DONE):
                code = -struct.unpack_from("=i", answer)[0]
                if code:
                    raise OSError(code, f"sock_diag: {os.strerror(code)}")
                return
            yield answer
