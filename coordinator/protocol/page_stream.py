"""The encrypted TCP connections that carry a migrating tree's memory from its source to its destination.

The source listens, and the destination opens several connections. Each carries one batch of pages at a time
and its acknowledgement, so packing, sending and receiving overlap between connections.
docs/internals/migration.md has the format.
"""

from __future__ import annotations

import queue
import socket
import struct
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta

import zstandard

from cw_snapshot.coordinator.protocol.acceptor import HANDSHAKE, Acceptor
from cw_snapshot.coordinator.protocol.encrypted_connection import EncryptedConnection
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.snapshot.migration.sender import BATCH_BYTES, BatchPacker

CONNECTIONS = 6
"""The number of TCP connections that carry a migrating tree's pages. One more is kept free for control
messages, which must not wait behind pages.
"""
_RAW, _ZSTD, _PROBE, _ACK = range(4)
_HANDLING = struct.Struct("<d")
"""The body of a migration destination's acknowledgement of a batch of pages: the seconds that it spent on the
batch.
"""


class PageStreamError(CwError):
    """The connection for the job's pages at {address} failed: {why}.

    Fix: the destination must reach every TCP port of the source at that address; --interface selects
    another one.
    """

    code = "page-link"
    exit_code = ExitCode.ABORTED


class CompressionChooser:
    """Decides from moving averages whether compressing a batch of pages gets it to a migration's destination
    sooner.
    """

    _SAMPLE_EVERY = 32
    _UNPACKING = 1.4
    """The estimated time to compress and then decompress a batch of pages, as a multiple of the time to
    compress it.
    """

    def __init__(self) -> None:
        self._batches = 0
        self._sent = self._sending = self._saved = self._saving = 0.0

    def should_compress(self) -> bool:
        """Return whether to compress the next batch of pages. Now and then it says yes only to get a new
        measurement.
        """
        self._batches += 1
        pays = self._saved * self._sending > self._UNPACKING * self._saving * self._sent
        return pays or self._batches % self._SAMPLE_EVERY == 0

    def sent(self, nbytes: int, seconds: float) -> None:
        self._sent, self._sending = 0.8 * self._sent + nbytes, 0.8 * self._sending + seconds

    def compressed(self, saved_bytes: int, seconds: float) -> None:
        self._saved, self._saving = 0.7 * self._saved + saved_bytes, 0.7 * self._saving + seconds


class _StreamEnd:
    """The TCP sockets that carry a migration's pages, on the source or on the destination. Any thread may
    shut them down with :meth:`fail`.
    """

    def __init__(self, address: str) -> None:
        self._address = address
        self._sockets: list[socket.socket] = []
        self._failure: Exception | None = None

    def fail(self, error: Exception) -> Exception:
        """Shut down all of a migration's connections for pages because of `error`, which wakes the threads
        that wait on them. Return the error from the first call, which is the original cause.
        """
        if isinstance(error, OSError):
            error = PageStreamError(address=self._address, why=error.strerror or str(error))
        self._failure = self._failure or error
        for one in self._sockets:
            with suppress(OSError):
                one.shutdown(socket.SHUT_RDWR)
        return self._failure

    def _keep(self, one: socket.socket) -> socket.socket:
        self._sockets.append(one)
        if self._failure:
            raise self._failure
        return one

    def close(self) -> None:
        self.fail(ConnectionError("it was closed"))
        for one in self._sockets:
            one.close()


class _SenderConnection:
    """One TCP connection over which a migration's source sends pages, with its own buffer and compressor."""

    def __init__(self, connection: EncryptedConnection) -> None:
        self.connection = connection
        self.buffer = memoryview(bytearray(BATCH_BYTES))
        self.compressor = zstandard.ZstdCompressor(level=1)


class PageStreamSender(_StreamEnd):
    """Sends a migrating tree's pages from the source, over encrypted TCP connections. After :meth:`accept` it
    serves as the migration's `PageSender`.

    :param host: our address to listen on.
    :param key: known to these two ends and the coordinator only.
    :raises PageStreamError: from every method, unless :meth:`fail` named another cause.
    """

    def __init__(self, host: str, key: bytes) -> None:
        super().__init__(host)
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        try:
            listener = socket.create_server((host, 0), family=family, backlog=socket.SOMAXCONN)
            self._listener = self._keep(listener)
        except OSError as error:
            raise self.fail(error) from error
        self.port: int = self._listener.getsockname()[1]
        self._key = key
        self._acceptor = Acceptor(listener, self._shake_hands, HANDSHAKE)
        self._pace = CompressionChooser()
        self._free: queue.Queue[_SenderConnection] = queue.Queue()
        self._express: queue.Queue[_SenderConnection] = queue.Queue()
        self._threads = ThreadPoolExecutor(2 * CONNECTIONS, "page link")
        self._counting = threading.Lock()
        self.wire_bytes = 0
        """Bytes sent to the migration's destination so far, after compression."""

    def accept(self, limit: timedelta) -> None:
        """Wait for the destination's connections. Callers without the key are turned away."""
        self._acceptor.run(limit)
        with self._counting:
            if self._failure or self._free.qsize() < CONNECTIONS:
                raise self.fail(TimeoutError("timed out"))
            self._listener.close()

    def _shake_hands(self, caller: socket.socket) -> None:
        connection = EncryptedConnection(caller, self._key, _HANDLING.size, HANDSHAKE)
        with self._counting:
            self._acceptor.trust(caller)
            self._sockets.append(caller)
            (self._express if self._express.empty() else self._free).put(_SenderConnection(connection))
            if self._free.qsize() == CONNECTIONS:
                self._listener.shutdown(socket.SHUT_RDWR)  # ends `accept`

    def probe(self) -> float:
        """Measure the rate to the migration's destination with data that does not compress, in bytes per
        second.
        """
        count, begun = 2 * CONNECTIONS, time.monotonic()
        self._send_all([len] * count, _PROBE, urgent=False)
        return count * BATCH_BYTES / (time.monotonic() - begun)

    def send(self, batches: Iterable[BatchPacker], *, urgent: bool = False) -> None:
        self._send_all(batches, _RAW, urgent=urgent)

    def _send_all(self, batches: Iterable[BatchPacker], kind: int, *, urgent: bool) -> None:
        waiting, turn, lanes = iter(batches), threading.Lock(), self._express if urgent else self._free

        def work() -> None:
            try:
                while not self._failure:
                    with turn:
                        pack = next(waiting, None)
                    if pack is None:
                        return
                    lane = lanes.get()
                    try:
                        self._send_one(lane, kind, lane.buffer[: pack(lane.buffer)])
                    finally:
                        lanes.put(lane)
            except Exception as error:
                self.fail(error)

        others = [] if urgent else [self._threads.submit(work) for _ in range(CONNECTIONS - 1)]
        work()
        for other in others:
            if not other.cancel():
                other.result()
        if self._failure:
            raise self._failure

    def _send_one(self, lane: _SenderConnection, kind: int, data: memoryview) -> None:
        if kind == _RAW and self._pace.should_compress():
            begun = time.monotonic()
            small = lane.compressor.compress(data)
            self._pace.compressed(len(data) - len(small), time.monotonic() - begun)
            if len(small) < len(data):
                kind, data = _ZSTD, memoryview(small)
        begun = time.monotonic()
        lane.connection.send(kind, data)
        (handling,) = _HANDLING.unpack(lane.connection.receive()[1])
        with self._counting:
            self._pace.sent(len(data), time.monotonic() - begun - handling)
            self.wire_bytes += 0 if kind == _PROBE else len(data)

    def close(self) -> None:
        super().close()
        self._threads.shutdown(wait=False)


class PageStreamReceiver(_StreamEnd):
    """Receives a migrating tree's pages on the destination, over encrypted TCP connections.

    :param take_in: called with each batch of pages, from several threads.
    :param failed: called with the cause when the connections end, also when the source closes them.
    """

    def __init__(
        self, host: str, take_in: Callable[[memoryview], None], failed: Callable[[Exception], None]
    ) -> None:
        super().__init__(host)
        self._take_in = take_in
        self._failed = failed

    def connect(self, port: int, key: bytes, limit: timedelta) -> None:
        """Open all connections to the source, and receive on each in a thread.

        :raises PageStreamError: the source can't be reached, or has another key.
        """
        try:
            for _ in range(CONNECTIONS + 1):
                one = self._keep(socket.create_connection((self._address, port), limit.total_seconds()))
                connection = EncryptedConnection(one, key, BATCH_BYTES, limit, dialled=True)
                threading.Thread(target=self._serve, args=(connection,), daemon=True).start()
        except OSError as error:
            raise self.fail(error) from error

    def _serve(self, connection: EncryptedConnection) -> None:
        decompressor = zstandard.ZstdDecompressor()
        try:
            while True:
                kind, data = connection.receive()
                begun = time.monotonic()
                if kind == _ZSTD:
                    if not 0 <= zstandard.frame_content_size(data) <= BATCH_BYTES:
                        raise ConnectionError("a batch of pages is too large")
                    data = memoryview(decompressor.decompress(data))
                if kind != _PROBE:
                    self._take_in(data)
                connection.send(_ACK, _HANDLING.pack(time.monotonic() - begun))
        except Exception as error:
            self._failed(self.fail(error))
