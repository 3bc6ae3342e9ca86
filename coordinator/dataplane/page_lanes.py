"""Sends and receives batches of pages on a *lane*, one of the connections that `page_stream.py` opens.

A lane has buffers for two batches at each end. A batch is compressed while compression has lately saved more
time on the wire than it cost.
"""

from __future__ import annotations

import socket
import struct
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator

import zstandard

from cw_snapshot.coordinator.protocol.encrypted_connection import EncryptedConnection, frame_buffer
from cw_snapshot.snapshot.migration.sender import BATCH_BYTES, BatchPacker

WINDOW = 4
"""The most batches that a lane has sent and the destination has not yet acknowledged."""
LARGEST_BATCH = 32 << 20
"""The most bytes in a batch on a fast link. Each batch takes the GIL for about the same time, whatever its
size, and that must not limit the rate.
"""
RAW, ZSTD, PROBE, ACK, JOIN = range(5)
"""The kinds of frames: a batch, a compressed batch, test data, an acknowledgement, a connection's number."""
HANDLING = struct.Struct("<d")
"""The body of a migration destination's acknowledgement of a batch of pages: the seconds that it spent on the
batch.
"""


class CompressionChooser:
    """Decides from moving averages whether compressing a batch of pages gets it to a migration's destination
    sooner.
    """

    _SAMPLE_EVERY = 32
    _SAMPLE_RARELY = 512
    """The batches from one trial of compression to the next. Trials are rare while a batch is sent in less
    time than compressing it would take.
    """
    _UNPACKING = 1.4
    """The estimated time to compress and then decompress a batch of pages, as a multiple of the time to
    compress it.
    """
    _SEND_DECAY = 0.8
    _COMPRESS_DECAY = 0.7
    """The weights that the sums of earlier measurements keep when a new measurement is added."""

    def __init__(self) -> None:
        self._batches = 0
        self._sent_bytes = 0.0
        self._send_seconds = 0.0
        self._input_bytes = 0.0
        self._saved_bytes = 0.0
        self._compress_seconds = 0.0

    def should_compress(self) -> bool:
        """Return whether to compress the next batch of pages. Now and then it says yes only to get a new
        measurement.
        """
        self._batches += 1
        # Compression pays if sending the saved bytes would take longer than compressing and decompressing.
        # All three times are multiplied by `_sent_bytes`, which avoids a division by zero.
        cost = self._UNPACKING * self._compress_seconds * self._sent_bytes
        gain = self._saved_bytes * self._send_seconds
        best_possible_gain = self._input_bytes * self._send_seconds
        trial_interval = self._SAMPLE_EVERY if best_possible_gain >= cost else self._SAMPLE_RARELY
        return gain > cost or self._batches % trial_interval == 0

    def sent(self, nbytes: int, seconds: float) -> None:
        self._sent_bytes = self._SEND_DECAY * self._sent_bytes + nbytes
        self._send_seconds = self._SEND_DECAY * self._send_seconds + seconds

    def compressed(self, nbytes: int, saved_bytes: int, seconds: float) -> None:
        self._input_bytes = self._COMPRESS_DECAY * self._input_bytes + nbytes
        self._saved_bytes = self._COMPRESS_DECAY * self._saved_bytes + saved_bytes
        self._compress_seconds = self._COMPRESS_DECAY * self._compress_seconds + seconds


class PageLane:
    """One TCP connection over which a migration's source sends batches, with its own buffer and compressor.
    One thread uses it at a time.
    """

    def __init__(self, link: socket.socket, connection: EncryptedConnection) -> None:
        self.link = link
        self.connection = connection
        self.address: str = link.getsockname()[0]
        self.buffer = frame_buffer(BATCH_BYTES)
        self.compressor = zstandard.ZstdCompressor(level=1)
        self.unacknowledged: deque[tuple[int, float]] = deque()
        """The bytes of each batch in the window, and the seconds that it took to hand them to the kernel."""
        self.acknowledged_bytes = 0
        self.acknowledged_at = 0.0


class LaneSender:
    """Sends batches for all lanes' threads, which share its measurements."""

    def __init__(self) -> None:
        self._compression = CompressionChooser()
        self._lock = threading.Lock()
        self.wire_bytes = 0

    def send(self, lane: PageLane, kind: int, batches: Iterator[BatchPacker]) -> None:
        """Send batches over one lane, and return when all are acknowledged."""
        for pack in batches:
            sent_as = kind
            packed_bytes = pack(lane.buffer)
            data = lane.buffer[:packed_bytes]
            if kind == RAW and self._compression.should_compress():
                started_at = time.monotonic()
                compressed = lane.compressor.compress(data)
                self._compression.compressed(
                    len(data), len(data) - len(compressed), time.monotonic() - started_at
                )
                if len(compressed) < len(data):
                    sent_as = ZSTD
                    data = memoryview(compressed)
            started_at = time.monotonic()
            lane.connection.send(sent_as, data)
            lane.unacknowledged.append((len(data), time.monotonic() - started_at))
            if len(lane.unacknowledged) == WINDOW:
                self._await_acknowledgement(lane, kind)
        while lane.unacknowledged:
            self._await_acknowledgement(lane, kind)

    def _await_acknowledgement(self, lane: PageLane, kind: int) -> None:
        started_at = time.monotonic()
        (handling_seconds,) = receive_numbers(lane.connection, ACK, HANDLING)
        nbytes, sending_seconds = lane.unacknowledged.popleft()
        lane.acknowledged_bytes += nbytes
        lane.acknowledged_at = time.monotonic()
        wire_seconds = sending_seconds + lane.acknowledged_at - started_at - handling_seconds
        with self._lock:
            self._compression.sent(nbytes, max(0.0, wire_seconds))
            if kind != PROBE:
                self.wire_bytes += nbytes


def receive_batches(connection: EncryptedConnection, take_in: Callable[[memoryview], None]) -> None:
    """Pass each batch to `take_in` and acknowledge it, until that or the connection raises."""
    decompressor = zstandard.ZstdDecompressor()
    while True:
        kind, data = connection.receive()
        started_at = time.monotonic()
        if kind == ZSTD:
            # Check the declared size first, since decompressing allocates that much.
            if not 0 <= zstandard.frame_content_size(data) <= LARGEST_BATCH:
                raise ConnectionError("a batch of pages is too large")
            data = memoryview(decompressor.decompress(data))
        if kind != PROBE:
            take_in(data)
        connection.send(ACK, HANDLING.pack(time.monotonic() - started_at))


def receive_numbers(connection: EncryptedConnection, kind: int, body: struct.Struct) -> tuple[float, ...]:
    """Return the numbers in the next frame, which must be of this kind."""
    received_kind, data = connection.receive()
    if received_kind != kind or len(data) != body.size:
        raise ConnectionError("the other end has sent an unexpected frame")
    return body.unpack(data)
