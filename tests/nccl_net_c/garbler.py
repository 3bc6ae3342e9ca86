"""Sits on the one TCP lane of an RDMA connection, and spoils the slow path's messages (`Notice` in
native/nccl_net/rdma/protocol.h). Both ends are real, so the nonsense names paths and trials that exist."""

from __future__ import annotations

import random
import select
import socket
import struct
import threading
import time
from collections import Counter, deque
from contextlib import suppress
from pathlib import Path

from tests.nccl_net_c.wire import CONTROL, Frame, Lane

ONE_LANE = {"CWSNAP_NET_LANES_PER_NIC": "1"}
NOTICE_BYTES = 144
SWITCH, BROKEN = 6, 9
TO_RECEIVER, TO_SENDER = 0, 1
EDGES = (0, 1, 2, 16, 17, 31, 32, 63, 64, 127, 128, 255)


class Garbler(threading.Thread):
    """The receiver meets it in `folder`, the sender in `detour`. It acknowledges and numbers the messages
    itself, so that it can add some."""

    def __init__(self, folder: Path, seed: int) -> None:
        super().__init__()
        self.folder, self.detour = folder, folder / "detour"
        self.detour.mkdir(parents=True)
        self.left = 0
        """Messages still to be added."""
        self.passed: Counter[int] = Counter()
        """The kinds of the real messages meanwhile."""
        self._draw = random.Random(seed)  # noqa: S311
        self._ending = threading.Event()
        self._lanes: list[Lane] = []
        self._told: tuple[list[bytes], ...] = ([], [])
        self._heard = [0, 0]
        self._recent: deque[bytes] = deque(maxlen=6)
        self._path, self._next_at = bytes(8), 0.0

    def __enter__(self) -> Garbler:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ending.set()
        self.join()

    def run(self) -> None:
        while not (self.folder / "handle").exists():
            if self._ending.wait(0.01):
                return
        handle = bytearray((self.folder / "handle").read_bytes())
        (port,) = struct.unpack_from("<H", handle, 4)
        with socket.create_server(("127.0.0.1", 0)) as server:
            server.settimeout(0.05)
            struct.pack_into("<H", handle, 4, server.getsockname()[1])
            (self.detour / "new").write_bytes(handle)
            (self.detour / "new").rename(self.detour / "handle")
            while not self._ending.is_set():
                with (
                    suppress(OSError, AssertionError),  # an end has closed the lane
                    server.accept()[0] as sender,
                    socket.create_connection(("127.0.0.1", port)) as receiver,
                ):
                    self._relay(receiver, sender)

    def _relay(self, *connections: socket.socket) -> None:
        self._lanes = [Lane(connection) for connection in connections]
        for connection in connections:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for side in (TO_RECEIVER, TO_SENDER, TO_RECEIVER):  # greeting, hello, welcome
            self._pass_on(side)
        for lane, told in zip(self._lanes, self._told, strict=True):  # some were lost with the last lane
            for number, notice in enumerate(told):
                lane.say(Frame(CONTROL, length=len(notice), message=number), notice)
        while not self._ending.is_set():
            for connection in select.select(connections, [], [], 0.001)[0]:
                self._pass_on(connections.index(connection))
            if self.left and time.monotonic() >= self._next_at:  # so that real switches get through
                self._next_at = time.monotonic() + 0.002
                self.left -= 1
                self._add(self._draw.choice((TO_RECEIVER, TO_SENDER)))

    def _pass_on(self, side: int) -> None:
        lane = self._lanes[side]
        frame = lane.next()
        payload = lane.payload(frame)
        if frame.kind != CONTROL:
            self._lanes[1 - side].say(frame, payload)
        elif payload and frame.message >= self._heard[side]:
            self._heard[side] = frame.message + 1
            lane.say(Frame(CONTROL, offset=self._heard[side]))
            self._recent.append(payload)
            self._path = payload[8:16] if payload[0] == SWITCH else self._path
            self.passed[payload[0]] += self.left > 0
            self._tell(
                1 - side, self._spoiled(payload) if self.left and self._draw.random() < 0.1 else payload
            )

    def _tell(self, side: int, notice: bytes) -> None:
        self._lanes[side].say(Frame(CONTROL, length=len(notice), message=len(self._told[side])), notice)
        self._told[side].append(notice)

    def _spoiled(self, notice: bytes) -> bytes:
        draw, spoiled = self._draw, bytearray(notice)
        for _ in range(draw.randrange(4)):
            # Rails; count and bits; address, key and number of queue pairs; anywhere.
            at = draw.randrange(*draw.choice([(1, 3), (16, 32), (48, 76), (0, NOTICE_BYTES)]))
            spoiled[at] = draw.choice(EDGES)
        return bytes(spoiled)

    def _add(self, side: int) -> None:
        draw, notice = self._draw, bytearray(self._draw.choice(self._recent))
        chance = draw.random()
        if chance < 0.1:  # frames that are out of turn, too long, or acknowledge what was never sent
            length = draw.choice([0, 0, 1, NOTICE_BYTES, 256] * 4 + [257])
            number = (len(self._told[side]) + draw.choice([-1, 1, 2**63])) % 2**64
            frame = Frame(CONTROL, length=length, message=number, offset=draw.choice([0, 1, 2**64 - 1]))
            self._lanes[side].say(frame, draw.randbytes(length))
        elif chance < 0.2:  # a reason for a real switch
            self._tell(TO_SENDER, bytes([BROKEN]).ljust(8, b"\0") + self._path.ljust(NOTICE_BYTES - 8, b"\0"))
        else:
            notice[0] = draw.randrange(12) if chance < 0.7 else notice[0]
            notice[8:16] = self._path if draw.random() < 0.3 else notice[8:16]
            self._tell(side, self._spoiled(notice))
