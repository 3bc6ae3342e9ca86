"""A TCP connection whose frames are encrypted and authenticated with a shared key.

Not TLS: a node's certificate can't authenticate a client, and Python's ssl module takes the interpreter lock
for every 16 KiB. The key is new for each migration and comes from the coordinator over mutual TLS.

The cipher is that of the package `cryptography`, which releases the lock. It brings a recent OpenSSL, whose
AES-GCM uses vector instructions: three times as fast as OpenSSL 3.0, which storage_c may find on a node.
"""

from __future__ import annotations

import secrets
import socket
import struct
from datetime import timedelta
from itertools import count

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

_VERSION = b"cw-pages 1"
_HEAD = struct.Struct("<BI")
"""The header of each encrypted frame: one byte for the type of message, and the length of the data before
encryption.
"""
_RANDOM, _TAG, _NONCE = 32, 16, 12
_OPTIONS = (
    (socket.IPPROTO_TCP, socket.TCP_NODELAY, 1),
    # A silent peer breaks the connection within 15 s, as it does an agent's (tcp(7)).
    (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
    (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 5),
    (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 2),
    (socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 15_000),
)


class EncryptedConnection:
    """Sends and receives encrypted frames, for one thread at a time.

    Each direction of each connection has its own AES-256-GCM key, and frames are numbered: a frame that is
    changed, replayed, reflected or out of order is rejected.

    :param most: the largest frame to accept, in bytes.
    :param handshake: time limit for each step in which both ends prove that they have the key.
    :param dialled: true at exactly one end.
    :param revision: a number up to 255 that tells the other end which messages this one knows. It is the type
        of the first frame, which older releases send as 0 and ignore.
    :raises OSError: from every method; the connection is useless afterwards.
    """

    def __init__(
        self,
        link: socket.socket,
        key: bytes,
        most: int,
        handshake: timedelta,
        *,
        dialled: bool = False,
        revision: int = 0,
    ) -> None:
        self._link = link
        self._sealed, self._plain = memoryview(bytearray(most + _TAG)), memoryview(bytearray(most))
        self._outgoing = bytearray()
        self._sent, self._received = count(), count()
        for option in _OPTIONS:
            link.setsockopt(*option)
        link.settimeout(handshake.total_seconds())
        ours = _VERSION + secrets.token_bytes(_RANDOM)
        link.sendall(ours)
        theirs = bytes(self._read(memoryview(bytearray(len(ours)))))
        keys = HKDF(SHA256(), 64, ours + theirs if dialled else theirs + ours, _VERSION).derive(key)
        forth, back = AESGCM(keys[:32]), AESGCM(keys[32:])
        self._out, self._in = (forth, back) if dialled else (back, forth)
        self.send(revision, b"")
        self.peer_revision, _ = self.receive()
        link.settimeout(None)

    def send(self, kind: int, data: bytes | memoryview) -> None:
        head, size = _HEAD.pack(kind, len(data)), _HEAD.size + len(data) + _TAG
        if len(self._outgoing) < size:
            self._outgoing = bytearray(size)
        frame = memoryview(self._outgoing)[:size]
        frame[: _HEAD.size] = head
        self._out.encrypt_into(next(self._sent).to_bytes(_NONCE), data, head, frame[_HEAD.size :])
        self._link.sendall(frame)

    def receive(self) -> tuple[int, memoryview]:
        """Read and decrypt the next frame. Return its message type, as given to `send`, and its data, in a
        buffer that the next call overwrites.
        """
        head = self._read(memoryview(bytearray(_HEAD.size)))
        kind, size = _HEAD.unpack(head)
        if size > len(self._plain):
            raise ConnectionError("a frame is too large")
        sealed, plain = self._read(self._sealed[: size + _TAG]), self._plain[:size]
        try:
            self._in.decrypt_into(next(self._received).to_bytes(_NONCE), sealed, head, plain)
        except InvalidTag as error:
            raise ConnectionError("a frame was damaged, or sealed with another key") from error
        return kind, plain

    def _read(self, buffer: memoryview) -> memoryview:
        at = 0
        while at < len(buffer):
            if not (got := self._link.recv_into(buffer[at:], 0, socket.MSG_WAITALL)):
                raise ConnectionError("the other end has closed it")
            at += got
        return buffer
