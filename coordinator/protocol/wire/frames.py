"""Messages on a socket between an agent and the worker of one operation: 4 bytes of length, little
endian, then the message."""

from __future__ import annotations

import socket
import struct
import threading
from typing import Protocol, TypeVar

_LENGTH = struct.Struct("<I")
_RECEIVE_BYTES = 1 << 20
MAX_MESSAGE_BYTES = 64 << 20
"""The maximum size in bytes of a message between an agent and its worker, as on a gRPC channel."""


class SerializableMessage(Protocol):
    """A protobuf message that can be sent."""

    def SerializeToString(self) -> bytes: ...  # noqa: N802


_M = TypeVar("_M", bound="ParsableMessage")


class ParsableMessage(Protocol):
    def ParseFromString(self, body: bytes) -> int: ...  # noqa: N802


class FramedSocket:
    """One end of a socket that carries length-prefixed messages. Any thread may send; only one may
    receive.
    """

    def __init__(self, connection: socket.socket) -> None:
        self._socket = connection
        self._sending = threading.Lock()

    def send(self, message: SerializableMessage) -> None:
        """Send one message.

        :raises OSError: the other end is gone.
        """
        body = message.SerializeToString()
        with self._sending:
            self._socket.sendall(_LENGTH.pack(len(body)) + body)

    def receive(self, message: _M) -> _M | None:
        """Parse the next message into `message`, and return that. Return None at EOF, even in mid-message,
        and if the message is too large.
        """
        head = self._read(_LENGTH.size)
        if head is None:
            return None
        (length,) = _LENGTH.unpack(head)
        body = self._read(length) if length <= MAX_MESSAGE_BYTES else None
        if body is None:
            return None
        message.ParseFromString(body)
        return message

    def _read(self, count: int) -> bytes | None:
        parts = []
        while count:
            try:
                part = self._socket.recv(min(count, _RECEIVE_BYTES))
            except OSError:
                return None
            if not part:
                return None
            parts.append(part)
            count -= len(part)
        return b"".join(parts)

    def end(self) -> None:
        """Stop sending. The other end may still answer."""
        try:
            self._socket.shutdown(socket.SHUT_WR)
        except OSError:
            return

    def close(self) -> None:
        self._socket.close()
