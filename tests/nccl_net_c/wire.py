"""A scripted peer that speaks the plugin's wire protocol (docs/internals/net-plugin.md)."""

from __future__ import annotations

import ctypes
import select
import socket
import struct
from typing import NamedTuple

from examples.cwsnap_net import Plugin, until

GREETING, HELLO, WELCOME, GONE, OFFER, GRANT, DATA, ACK, DOWN, _REST, BYE, PING, CONTROL = range(1, 14)
CHUNK = 256 << 10
_FRAME = struct.Struct("<BBBBIQQQiI24x")


class Frame(NamedTuple):
    kind: int
    lane: int = 0
    eager: int = 0
    version: int = 2
    length: int = 0
    message: int = 0
    offset: int = 0
    total: int = 0
    tag: int = 0
    chunk: int = CHUNK


class Lane:
    """One connection, seen from the hand-made end."""

    def __init__(self, connection: socket.socket) -> None:
        self.connection = connection
        connection.settimeout(60)

    def say(self, frame: Frame, payload: bytes = b"") -> None:
        self.connection.sendall(_FRAME.pack(*frame) + payload + bytes(-len(payload) % 64))

    def read(self, size: int) -> bytes:
        found = b""
        while len(found) < size:
            more = self.connection.recv(size - len(found))
            assert more, "the plugin closed the connection"
            found += more
        return found

    def payload(self, frame: Frame) -> bytes:
        return self.read(frame.length + -frame.length % 64)[: frame.length]

    def next(self) -> Frame:
        return Frame(*_FRAME.unpack(self.read(_FRAME.size)))

    def hear(self, kind: int) -> Frame:
        """The next frame but pings; its payload is left to be read."""
        while (frame := self.next()).kind == PING:
            pass
        assert frame.kind == kind
        return frame

    def welcome(self) -> None:
        self.say(Frame(GREETING, length=16), bytes(16))
        self.payload(self.hear(HELLO))
        self.say(Frame(WELCOME, length=32), bytes(32))

    def introduce(self, comm: int, listener: int, lane: int, home: int = 0) -> None:
        """`home`: the port at which we listen."""
        self.payload(self.hear(GREETING))
        hello = Frame(HELLO, lane=lane, length=48, message=comm, offset=listener, total=1, tag=home)
        self.say(hello, bytes(48))
        self.payload(self.hear(WELCOME))


def connect(plugin: Plugin, listening: socket.socket) -> tuple[ctypes.c_void_p, list[Lane]]:
    """The plugin's sending end, and its two lanes."""
    port = listening.getsockname()[1]
    handle = struct.pack("<4sHBBQB7x96s8x", b"CWSN", port, 2, 1, 77, 0, socket.inet_aton("127.0.0.1"))
    attempt = plugin.connecting(handle)
    assert attempt() is None
    lanes = [Lane(listening.accept()[0]) for _ in range(2)]
    for lane in lanes:
        lane.welcome()
    return until(attempt), lanes


def first(lanes: list[Lane], kind: int) -> tuple[Lane, Frame]:
    """The next frame that comes over any lane, but pings."""
    while True:
        for connection in select.select([lane.connection for lane in lanes], [], [], 60)[0]:
            lane = next(one for one in lanes if one.connection is connection)
            frame = lane.next()
            if frame.kind != PING:
                assert frame.kind == kind
                return lane, frame


def accept(plugin: Plugin, home: int = 0) -> tuple[ctypes.c_void_p, list[Lane]]:
    """The plugin's receiving end, and its two lanes."""
    handle, listener = plugin.listen()
    (port,), (number,) = struct.unpack_from("<H", handle, 4), struct.unpack_from("<Q", handle, 8)
    lanes = []
    for lane in range(2):
        lanes.append(Lane(socket.create_connection(("127.0.0.1", port))))
        lanes[-1].introduce(4711, number, lane, home)
    comm = until(lambda: plugin.accept(listener))
    plugin.close_listen(listener)
    return comm, lanes
