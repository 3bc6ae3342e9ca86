"""A TCP connection whose frames are encrypted and authenticated with a shared key.

Not TLS: a node's certificate can't authenticate a client, and Python's ssl module takes the interpreter lock
for every 16 KiB. The key is new for each migration and comes from the coordinator over mutual TLS.

The cipher is that of the package `cryptography`, which releases the lock. It brings a recent OpenSSL, whose
AES-GCM uses vector instructions: three times as fast as OpenSSL 3.0, which native/storage may find on a node.
"""

from __future__ import annotations

import mmap
import secrets
import select
import socket
import struct
from contextlib import suppress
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
_RANDOM_BYTES = 32
_TAG_BYTES = 16
_NONCE_BYTES = 12
_KEY_BYTES = 32
_OPTIONS = (
    (socket.IPPROTO_TCP, socket.TCP_NODELAY, 1),
    # A silent peer breaks the connection within 15 s, as it does an agent's (tcp(7)).
    (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
    (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 5),
    (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 2),
    (socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 15_000),
)
_HUGE_PAGE = 2 << 20
_WAKE_BYTES = 1 << 20
"""A thread that waits for a large frame is woken when this much has arrived, and not for every packet."""


def frame_buffer(size: int) -> memoryview:
    """Return a buffer of zeros. A large one uses memory only where it is written, and has huge pages if the
    kernel offers them, which makes copying and encrypting cheaper.
    """
    if size < _HUGE_PAGE:
        return memoryview(bytearray(size))
    # Linux aligns a mapping to huge pages if its size is a multiple of theirs.
    size_rounded_up = size + -size % _HUGE_PAGE
    size_rounded_down = size - size % _HUGE_PAGE
    memory = mmap.mmap(-1, size_rounded_up, mmap.MAP_PRIVATE)
    with suppress(OSError):
        memory.madvise(mmap.MADV_HUGEPAGE, 0, size_rounded_down)
    return memoryview(memory)[:size]


class EncryptedConnection:
    """Sends and receives encrypted frames, for one thread at a time.

    Each direction of each connection has its own AES-256-GCM key, and frames are numbered: a frame that is
    changed, replayed, reflected or out of order is rejected.

    :param most: the largest frame to accept, in bytes.
    :param handshake: time limit for each step in which both ends prove that they have the key.
    :param dialled: true at exactly one end.
    :raises OSError: from every method; the connection is useless afterwards.
    """

    def __init__(
        self, link: socket.socket, key: bytes, most: int, handshake: timedelta, *, dialled: bool = False
    ) -> None:
        self._link = link
        self._max_frame_bytes = most
        self._head = frame_buffer(_HEAD.size)
        self._sealed = self._plain = self._outgoing = frame_buffer(0)
        self._readable = select.poll()
        self._readable.register(link, select.POLLIN)
        self._sent = count()
        self._received = count()
        for option in _OPTIONS:
            link.setsockopt(*option)

        # Both ends contribute random bytes to the keys, so frames of another connection can't be replayed.
        link.settimeout(handshake.total_seconds())
        own_hello = _VERSION + secrets.token_bytes(_RANDOM_BYTES)
        link.sendall(own_hello)
        peer_hello = bytes(self._read(memoryview(bytearray(len(own_hello)))))
        salt = own_hello + peer_hello if dialled else peer_hello + own_hello
        keys = HKDF(SHA256(), 2 * _KEY_BYTES, salt, _VERSION).derive(key)
        from_dialler = AESGCM(keys[:_KEY_BYTES])
        to_dialler = AESGCM(keys[_KEY_BYTES:])
        self._send_cipher = from_dialler if dialled else to_dialler
        self._receive_cipher = to_dialler if dialled else from_dialler

        # One empty frame in each direction proves that both ends have the key.
        self.send(0, b"")
        self.receive()
        link.settimeout(None)

    def send(self, kind: int, data: bytes | memoryview) -> None:
        head = _HEAD.pack(kind, len(data))
        size = _HEAD.size + len(data) + _TAG_BYTES
        if len(self._outgoing) < size:
            self._outgoing = frame_buffer(1 << size.bit_length())  # the next power of two
        frame = self._outgoing[:size]
        frame[: _HEAD.size] = head
        nonce = next(self._sent).to_bytes(_NONCE_BYTES)
        self._send_cipher.encrypt_into(nonce, data, head, frame[_HEAD.size :])
        self._link.sendall(frame)

    def receive(self) -> tuple[int, memoryview]:
        """Read and decrypt the next frame. Return its message type, as given to `send`, and its data, in a
        buffer that the next call overwrites.
        """
        return self._receive(None)

    def receive_into(self, target: memoryview) -> int:
        """Decrypt the next frame, which must have the size of `target`, into that. Return its message type.

        After an error, `target` may hold bytes that are not authentic.
        """
        kind, _ = self._receive(target)
        return kind

    def _receive(self, target: memoryview | None) -> tuple[int, memoryview]:
        head = self._read(self._head)
        kind, size = _HEAD.unpack(head)
        # The header is not authenticated yet, so limit the size before allocating anything.
        if size > self._max_frame_bytes:
            raise ConnectionError("a frame is too large")
        if target is not None and size != len(target):
            raise ConnectionError("a frame has not the expected size")
        if len(self._sealed) < size + _TAG_BYTES:
            capacity = 1 << (size + _TAG_BYTES).bit_length()
            self._sealed = frame_buffer(capacity)
            self._plain = frame_buffer(capacity)
        sealed = self._sealed[: size + _TAG_BYTES]
        plain = self._plain[:size] if target is None else target
        if size > _WAKE_BYTES and self._link.gettimeout() is None:
            self._read_large(sealed)
        else:
            self._read(sealed)

        nonce = next(self._received).to_bytes(_NONCE_BYTES)
        try:
            self._receive_cipher.decrypt_into(nonce, sealed, head, plain)
        except InvalidTag as error:
            raise ConnectionError("a frame was damaged, or sealed with another key") from error
        return kind, plain

    def _read_large(self, buffer: memoryview) -> None:
        """Fill a large buffer with few wake-ups, by raising the socket's low-water mark (SO_RCVLOWAT).

        The kernel compares the mark with the unread bytes, not with those that a read still lacks
        (net/ipv4/tcp.c, tcp_epollin_ready). A read that waits while fewer bytes than the mark remain of the
        frame would hang. So the mark is lowered again for the frame's last bytes.
        """
        self._link.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, _WAKE_BYTES)
        self._read(buffer[:-_WAKE_BYTES])
        self._readable.poll()
        self._link.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)
        self._read(buffer[-_WAKE_BYTES:])

    def _read(self, buffer: memoryview) -> memoryview:
        offset = 0
        while offset < len(buffer):
            received_bytes = self._link.recv_into(buffer[offset:], 0, socket.MSG_WAITALL)
            if not received_bytes:
                raise ConnectionError("the other end has closed the connection")
            offset += received_bytes
        return buffer
