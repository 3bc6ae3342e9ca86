"""Copies versions from a rank's slots to its holder's, over the page link's encrypted connection.

The frames of a connection are:

    sender                         holder
    PAIR   rank, size of a slot    GO_ON, or REFUSED if it has no room       once
    OFFER  slot number, stamp      GO_ON, or HELD if it has that version     for each version
    BODY ... END                   HELD                                      after that GO_ON

The cipher reads the sender's slot and writes the holder's, so no byte is copied apart from the two socket
calls. Neither end needs an agent.
"""

from __future__ import annotations

import mmap
import os
import select
import socket
import struct
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from datetime import timedelta
from enum import IntEnum
from functools import partial

from cw_snapshot.coordinator.node.mirror.checksums import add_checksum
from cw_snapshot.coordinator.node.mirror.folders import stamp_of_rank
from cw_snapshot.coordinator.node.mirror.slots import NoRoomForSlotsError, SlotFiles
from cw_snapshot.coordinator.protocol.acceptor import HANDSHAKE
from cw_snapshot.coordinator.protocol.encrypted_connection import EncryptedConnection
from cw_snapshot.coordinator.protocol.keyed_server import KeyedServer
from cw_snapshot.same_step.slot import STAMP_BYTES, VersionStamp

_FRAME_BYTES = 256 << 10
"""Small enough that a frame is still in the processor's cache when the next stage reads it."""
_PAIR = struct.Struct("<IQ")
_ANSWER_LIMIT = timedelta(minutes=2)
"""How long a holder may be silent. It allocates both slots before its first answer."""


class _MirrorFrame(IntEnum):
    PAIR = 0
    OFFER = 1
    BODY = 2
    END = 3
    GO_ON = 4
    HELD = 5
    REFUSED = 6


@contextmanager
def _mapped(slots: Sequence[int], size: int, protection: int) -> Iterator[list[memoryview]]:
    """Map slots whole. They are unmapped with their last view, which a traceback may keep for a moment."""
    try:
        flags = mmap.MAP_SHARED | mmap.MAP_POPULATE
        views = [memoryview(mmap.mmap(slot, size, flags, protection)) for slot in slots]
    except ValueError as error:
        raise OSError("a slot was truncated") from error
    try:
        yield views
    finally:
        views.clear()


def _expect(connection: EncryptedConnection, *kinds: _MirrorFrame) -> tuple[int, bytes]:
    kind, payload = connection.receive()
    if kind == _MirrorFrame.REFUSED:
        raise NoRoomForSlotsError(bytes(payload).decode(errors="replace"))
    if kind not in kinds:
        raise ConnectionError(f"a frame of kind {kind} came out of turn")
    return kind, bytes(payload)


class VersionSender:
    """Sends one rank's versions to its holder. Use it in a `with` block.

    A job that truncates a slot during a send ends this process with SIGBUS, so an agent never runs this.

    :param slots: the descriptors of the rank's two slots, of `size` bytes each.
    :raises NoRoomForSlotsError: the holder has no room.
    :raises OSError: from every method; the sender is useless afterwards.
    """

    def __init__(
        self, holder: tuple[str, int], key: bytes, rank: int, slots: Sequence[int], size: int
    ) -> None:
        self._rank = rank
        self._slots = slots
        self._size = size
        with ExitStack() as opened:
            self._link = opened.enter_context(socket.create_connection(holder, HANDSHAKE.total_seconds()))
            self._connection = EncryptedConnection(self._link, key, _FRAME_BYTES, HANDSHAKE, dialled=True)
            timeval = struct.pack("ll", int(_ANSWER_LIMIT.total_seconds()), 0)
            self._link.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, timeval)
            self._connection.send(_MirrorFrame.PAIR, _PAIR.pack(rank, size))
            _expect(self._connection, _MirrorFrame.GO_ON)
            self._views = opened.enter_context(_mapped(slots, size, mmap.PROT_READ))
            self._opened = opened.pop_all()

    def __enter__(self) -> VersionSender:
        return self

    def __exit__(self, *_: object) -> None:
        self._opened.close()

    def send(self, number: int) -> VersionStamp | None:
        """Return a slot's stamp once the holder has its version. Return None if the slot is not whole."""
        slot = self._slots[number]
        connection = self._connection
        if os.fstat(slot).st_size < self._size:
            raise OSError("a slot was truncated")
        stamp = stamp_of_rank(slot, self._rank)
        if not stamp:
            return None
        add_checksum(slot, self._views[number], stamp)
        connection.send(_MirrorFrame.OFFER, bytes([number]) + stamp.pack())
        reply, _ = _expect(connection, _MirrorFrame.GO_ON, _MirrorFrame.HELD)
        if reply == _MirrorFrame.GO_ON:
            for offset in range(STAMP_BYTES, self._size, _FRAME_BYTES):
                connection.send(_MirrorFrame.BODY, self._views[number][offset : offset + _FRAME_BYTES])
            if stamp_of_rank(slot, self._rank) != stamp:
                raise OSError("a slot was written while it was sent")
            connection.send(_MirrorFrame.END, b"")
            _expect(connection, _MirrorFrame.HELD)
        return stamp

    def serve(self, channel: socket.socket, held: Callable[[VersionStamp], None] = lambda _: None) -> None:
        """Send each slot that the rank announces, and answer with its stamp, until the rank detaches.

        :param held: called with each stamp before the rank gets it.
        """
        arrivals = select.poll()
        arrivals.register(channel, select.POLLIN)
        arrivals.register(self._link, select.POLLIN)
        while True:
            if self._link.fileno() in dict(arrivals.poll()):  # a holder never speaks first
                raise ConnectionError("the connection has ended")
            announcement = b""
            with suppress(ConnectionError):  # the rank has left an answer unread
                announcement = channel.recv(2)
            # An announcement is one byte, the number of a slot.
            if announcement not in (b"\0", b"\1"):
                return
            stamp = self.send(announcement[0])
            if stamp:
                held(stamp)
                try:
                    channel.send(stamp.pack(), socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL)
                except OSError:
                    return


class VersionHolder:
    """Receives the versions of other nodes' ranks, in background threads, until `listener` is shut down."""

    def __init__(self, listener: socket.socket, key: bytes, files: SlotFiles) -> None:
        self._files = files
        self._changed = threading.Condition()
        self._writers: dict[int, socket.socket] = {}
        shake_hands = partial(EncryptedConnection, key=key, most=_FRAME_BYTES, handshake=HANDSHAKE)
        KeyedServer("mirror", listener, shake_hands, self._serve, HANDSHAKE).start()

    def _serve(self, link: socket.socket, connection: EncryptedConnection) -> None:
        with suppress(struct.error), ExitStack() as opened:
            _, pair = _expect(connection, _MirrorFrame.PAIR)
            rank, size = _PAIR.unpack(pair)
            opened.enter_context(self._only_writer(rank, link))
            try:
                slots = opened.enter_context(self._files.pair("held", rank, size))
            except NoRoomForSlotsError as error:
                connection.send(_MirrorFrame.REFUSED, str(error).encode())
                return
            views = opened.enter_context(_mapped(slots, size, mmap.PROT_READ | mmap.PROT_WRITE))
            connection.send(_MirrorFrame.GO_ON, b"")
            while True:
                _, offer = _expect(connection, _MirrorFrame.OFFER)
                if len(offer) != 1 + STAMP_BYTES:
                    return
                slot_number = offer[0]
                if slot_number > 1:
                    return
                self._receive(connection, slots[slot_number], views[slot_number], stamp=offer[1:])

    def _receive(self, connection: EncryptedConnection, slot: int, view: memoryview, stamp: bytes) -> None:
        # A rank announces its versions again after each take. Sending one again would clear the only copy.
        if view[:STAMP_BYTES] != stamp:
            self._files.clear(slot)
            connection.send(_MirrorFrame.GO_ON, b"")
            for offset in range(STAMP_BYTES, len(view), _FRAME_BYTES):
                if connection.receive_into(view[offset : offset + _FRAME_BYTES]) != _MirrorFrame.BODY:
                    raise ConnectionError("a version has ended early")
            _expect(connection, _MirrorFrame.END)
            os.pwrite(slot, stamp, 0)  # last, because the stamp says that the slot is whole
        connection.send(_MirrorFrame.HELD, b"")

    @contextmanager
    def _only_writer(self, rank: int, link: socket.socket) -> Iterator[None]:
        """End an earlier connection for this rank, whose sender may have died unnoticed, and wait for it."""
        with self._changed:
            while rank in self._writers:
                with suppress(OSError):
                    self._writers[rank].shutdown(socket.SHUT_RDWR)
                self._changed.wait()
            self._writers[rank] = link
        try:
            yield
        finally:
            with self._changed:
                del self._writers[rank]
                self._changed.notify_all()
