"""The encrypted TCP connections that carry a migrating tree's memory from its source to its destination.

The source listens on each of its interfaces, and the destination opens connections to all that it reaches.
One is kept for control messages, which must not wait behind pages. Each of the others, a *lane*, has a thread
at both ends. Reading, encrypting, sending and writing pages are one native call each for a whole batch,
without the GIL. docs/internals/migrating-a-tree.md#the-link-for-pages has the format.

The source listens only until the destination has connected. A free lane takes the next batch, and the
processes' batches alternate, so all ranks are read and written at once. `page_lanes.py` has a lane's work.

`send` returns when all batches are acknowledged, which orders messages after pages. A destination that can't
write pages yet stops reading, and the rest waits in the source's processes.

That may take minutes, so the source's lanes have no time limit. The destination's keepalives notice a dead
path within 15 s, and it then closes all connections.

The source calls `accept` while the destination calls `connect`. Then it calls `probe` once, and `send` for
each series of batches. The destination chooses the number of connections. On each, it gets `_FULL_PACKETS`
and answers with a `JOIN`.
"""

from __future__ import annotations

import math
import os
import queue
import select
import socket
import struct
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta
from itertools import chain, repeat, takewhile
from typing import NamedTuple

from cw_snapshot.coordinator.dataplane.page_lanes import (
    HANDLING,
    JOIN,
    LARGEST_BATCH,
    PROBE,
    RAW,
    LaneSender,
    PageLane,
    receive_batches,
    receive_numbers,
)
from cw_snapshot.coordinator.protocol.acceptor import HANDSHAKE
from cw_snapshot.coordinator.protocol.encrypted_connection import EncryptedConnection, frame_buffer
from cw_snapshot.coordinator.protocol.keyed_server import KeyedServer
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.errors.handling import Blame
from cw_snapshot.snapshot.migration.sender import BATCH_BYTES, BatchPacker

MIN_LANES = 4
MAX_LANES = 48
"""The bounds of a tree's lanes, of which there is one for each core. A lane carries 1 to 3 GB/s."""
_PLACE = struct.Struct("<HH")
"""The body of a `JOIN`: the connection's number, and how many there are. Number 0 is for messages."""
_FULL_PACKETS = bytes(32 << 10)
"""What the source sends first on each connection. It does not arrive if the interfaces' MTUs don't fit."""
_PROBE_BATCHES = 16
_PROBE_SECONDS = 0.25
"""Measuring the link ends after this many batches for each lane, or this time."""
_TOO_SLOW = 1 / 8
"""An interface with less than this part of the fastest one's rate is left out: waiting for its last batches
would add more to the pause than it saves.
"""


class PageStreamError(CwError):
    """The connection that carries the job's memory from the source node ({address}) failed: {why}.

    Fix: make sure that the target node can reach every TCP port at that address, or choose another network
    interface with --interface.
    """

    code = "page-link"
    exit_code = ExitCode.ABORTED
    blames = Blame.OTHER_NODE


def batch_bytes_for(rate: float) -> int:
    """Return the size of batches for lanes of `rate` bytes per second each: the largest power of two that one
    carries in 0.1 s, within the bounds. That limits the buffers, and the wait for the last batch.
    """
    carried_bytes = int(rate * 0.1)
    power_of_two = (1 << carried_bytes.bit_length()) // 2
    return min(max(power_of_two, BATCH_BYTES), LARGEST_BATCH)


def _pack_probe(_buffer: memoryview) -> int:
    """Make a batch for measuring the link: whatever the buffer holds."""
    return BATCH_BYTES


def _reason(error: OSError) -> str:
    return error.strerror or str(error)


class _StreamEnd:
    """The TCP sockets that carry a migration's pages, on the source or on the destination. Any thread may
    shut them down with :meth:`fail`.
    """

    def __init__(self, address: str) -> None:
        self._address = address
        self._sockets: list[socket.socket] = []
        self._failure: Exception | None = None
        self.notes: list[str] = []
        """Which of the source's addresses carry no pages, and why."""

    def fail(self, error: Exception, address: str = "") -> Exception:
        """Shut down all of a migration's connections for pages because of `error`, which wakes the threads
        that wait on them. Return the error from the first call, which is the original cause.

        :param address: the source's address on the connection that failed, if it is known.
        """
        if isinstance(error, OSError):
            error = PageStreamError(address=address or self._address, why=_reason(error))
        self._failure = self._failure or error
        for sock in self._sockets:
            with suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)
        return self._failure

    def _register(self, sock: socket.socket) -> socket.socket:
        """Register a socket for `fail` and `close`. Raise if the stream has failed already."""
        self._sockets.append(sock)
        if self._failure:
            raise self._failure
        return sock

    def close(self) -> None:
        self.fail(ConnectionError("it was closed"))
        for sock in self._sockets:
            sock.close()


class PageStreamSender(_StreamEnd):
    """Sends a migrating tree's pages from the source, over encrypted TCP connections. After :meth:`accept` it
    serves as the migration's `PageSender`.

    :param host: our address to listen on.
    :param key: known to these two ends and the coordinator only.
    :param more: our addresses on further interfaces.
    :raises PageStreamError: from every method, unless :meth:`fail` named another cause.
    """

    def __init__(self, host: str, key: bytes, more: Iterable[str] = ()) -> None:
        super().__init__(host)
        self._key = key
        self._servers: list[KeyedServer[EncryptedConnection]] = []
        self.ports: dict[str, int] = {}
        """The port on which we listen, by address."""
        try:
            self._listen(host)
        except OSError as error:
            raise self.fail(error) from error
        for other in more:
            try:
                self._listen(other)
            except OSError as error:
                self.notes.append(f"no pages are sent from {other}: {_reason(error)}")
        self.port = self.ports[host]

        # The connections.
        self._joined: dict[int, PageLane] = {}
        """All connections so far, by their number in `JOIN`."""
        self._lanes: list[PageLane] = []
        """The connections that carry pages. Empty until all have joined."""
        self._free: queue.Queue[PageLane] = queue.Queue()
        self._control_lane: queue.Queue[PageLane] = queue.Queue()
        """Holds the one connection for control messages, while it is free."""

        # Sending.
        self._sender = LaneSender()
        self._threads = ThreadPoolExecutor(4 * MAX_LANES, "page link")
        self._lock = threading.Lock()
        """Guards the joining of connections."""
        self.batch_bytes = BATCH_BYTES

    @property
    def wire_bytes(self) -> int:
        """Bytes sent to the destination so far, after compression."""
        return self._sender.wire_bytes

    @property
    def _is_connected(self) -> bool:
        return bool(self._lanes)

    def _listen(self, host: str) -> None:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        listener = self._register(socket.create_server((host, 0), family=family, backlog=socket.SOMAXCONN))
        server = KeyedServer("page", listener, self._shake_hands, self._join, HANDSHAKE, hands_over=True)
        self.ports[host] = server.port
        self._servers.append(server)

    def accept(self, limit: timedelta) -> None:
        """Wait for the destination's connections. Callers without the key are turned away."""
        with ThreadPoolExecutor(len(self._servers)) as threads:
            list(threads.map(lambda server: server.run(limit), self._servers))
        with self._lock:
            if self._failure or not self._is_connected:
                raise self.fail(TimeoutError("timed out"))
            for server in self._servers:
                server.listener.close()
        self._set_lanes(self._lanes)
        control = self._joined[0]
        self._control_lane.put(control)
        threading.Thread(target=self._watch, args=[control.link], daemon=True).start()

    def _shake_hands(self, caller: socket.socket) -> EncryptedConnection:
        return EncryptedConnection(caller, self._key, HANDLING.size, HANDSHAKE)

    def _join(self, caller: socket.socket, connection: EncryptedConnection) -> None:
        """Register an authenticated connection. Once all have arrived, set `_lanes` and stop listening."""
        self._sockets.append(caller)
        connection.send(PROBE, _FULL_PACKETS)
        number, count = receive_numbers(connection, JOIN, _PLACE)
        with self._lock:
            self._joined[int(number)] = PageLane(caller, connection)
            all_have_joined = count > 1 and self._joined.keys() == set(range(int(count)))
            if all_have_joined and not self._is_connected:
                self._lanes = [self._joined[number] for number in range(1, int(count))]
                for server in self._servers:
                    server.close()  # ends `accept`

    def _set_lanes(self, lanes: list[PageLane]) -> None:
        self._lanes = lanes
        self._free = queue.Queue()
        for lane in lanes:
            self._free.put(lane)

    def _watch(self, control_socket: socket.socket) -> None:
        """Fail when the connection for messages ends. Lanes can't tell by themselves that the destination is
        gone, since they have no time limit. The destination can, and then closes this connection.
        """
        with suppress(OSError, ValueError):  # we have closed it
            poller = select.poll()
            poller.register(control_socket, select.POLLRDHUP)
            poller.poll()
            code = control_socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
            self.fail(
                ConnectionError(os.strerror(code) if code else "the other node has closed the connection")
            )

    def probe(self) -> float:
        """Measure the rate to the migration's destination with data that does not compress, in bytes per
        second. Stop using interfaces that are far slower than the others, and choose `batch_bytes`. Call it
        before :meth:`send`.
        """
        lanes = self._lanes
        total_rate, rates = self._measure(lanes)
        best_rate = max(rates.values())
        slow_addresses = set[str]()
        suspects = [address for address, rate in rates.items() if rate < _TOO_SLOW * best_rate]
        for address in suspects:
            # On a busy node its threads may only have come late, so it gets a trial of its own.
            rate_alone, _ = self._measure([lane for lane in lanes if lane.address == address])
            if rate_alone < _TOO_SLOW * best_rate:
                slow_addresses.add(address)
                why = (
                    f"that interface carries only {rate_alone / 1e6:.0f} MB/s, "
                    f"and another carries {best_rate / 1e6:.0f} MB/s"
                )
                self.notes.append(f"no pages are sent from {address}: {why}")
        self._set_lanes([lane for lane in lanes if lane.address not in slow_addresses])

        lane_counts = Counter(lane.address for lane in self._lanes)
        lane_rates = [rates[address] / lane_counts[address] for address in rates.keys() - slow_addresses]
        self.batch_bytes = batch_bytes_for(min(lane_rates))
        if slow_addresses:
            total_rate, _ = self._measure(self._lanes)
        return total_rate

    def _measure(self, lanes: list[PageLane]) -> tuple[float, dict[str, float]]:
        """Return the bytes per second of these lanes together, and by address."""
        self._set_lanes(lanes)
        for lane in lanes:
            lane.acknowledged_bytes = 0
        started_at = time.monotonic()
        # Send one batch for each lane in any case, and more while there is time.
        further_probes = repeat(_pack_probe, _PROBE_BATCHES * len(lanes))
        in_time = takewhile(lambda _: time.monotonic() - started_at < _PROBE_SECONDS, further_probes)
        self._send_all(chain([_pack_probe] * len(lanes), in_time), PROBE, urgent=False)

        def rate(measured_lanes: Sequence[PageLane]) -> float:
            seconds = max(lane.acknowledged_at for lane in measured_lanes) - started_at
            return sum(lane.acknowledged_bytes for lane in measured_lanes) / seconds

        used_addresses = sorted({lane.address for lane in lanes if lane.acknowledged_bytes})
        return rate(lanes), {
            address: rate([lane for lane in lanes if lane.address == address]) for address in used_addresses
        }

    def send(self, batches: Iterable[BatchPacker], *, urgent: bool = False) -> None:
        self._send_all(batches, RAW, urgent=urgent)

    def _send_all(self, batches: Iterable[BatchPacker], kind: int, *, urgent: bool) -> None:
        """Send batches over all lanes, with a thread for each, and return when all are acknowledged.

        :param batches: functions that each write one batch into a lane's buffer, and return its size.
        :param urgent: use the connection for control messages instead.
        """
        waiting = iter(batches)
        batches_lock = threading.Lock()
        lanes = self._control_lane if urgent else self._free

        def next_batch() -> BatchPacker | None:
            with batches_lock:
                return None if self._failure else next(waiting, None)

        def work() -> None:
            lane = None
            try:
                first = next_batch()
                if first:
                    lane = lanes.get()
                    if kind == RAW and not urgent:
                        # No time limit: the destination may stop reading for minutes, and the kernel would
                        # end the connection for that too (tcp(7)).
                        lane.link.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 0)
                    if kind == RAW and len(lane.buffer) < self.batch_bytes:
                        lane.buffer = frame_buffer(self.batch_bytes)
                    self._sender.send(lane, kind, chain([first], iter(next_batch, None)))
            except Exception as error:
                self.fail(error, lane.address if lane else "")
            finally:
                if lane:
                    lanes.put(lane)

        other_lanes_work = []
        if not urgent:
            other_lanes_work = [self._threads.submit(work) for _ in self._lanes[1:]]
        work()  # this thread serves one lane itself
        for future in other_lanes_work:
            # No batch is left for a thread that has not begun.
            was_cancelled = future.cancel()
            if not was_cancelled:
                future.result()
        if self._failure:
            raise self._failure

    def close(self) -> None:
        super().close()
        self._threads.shutdown(wait=False)


class PagePath(NamedTuple):
    """The way from a migration's destination to a further interface of its source."""

    host: str
    port: int
    own: str
    """The destination's address to dial from, so that routing by source address selects its interface. Empty
    to let the kernel choose.
    """
    limit: timedelta
    """How long the source may take to answer there."""


class _Dialled(NamedTuple):
    host: str
    connection: EncryptedConnection


def lanes_for_each(paths: int, cores: int) -> int:
    """Return the number of lanes on each of `paths` interfaces. There are at least two, so that one keeps the
    wire busy while the other reads pages.
    """
    total_lanes = min(max(cores, MIN_LANES), MAX_LANES)
    return max(2, math.ceil(total_lanes / paths))


class PageStreamReceiver(_StreamEnd):
    """Receives a migrating tree's pages on the destination, over encrypted TCP connections.

    :param take_in: called with each batch of pages, from several threads. While it blocks, its lane is not
        read, and the source stops sending on it.
    :param failed: called with the cause when the connections end, also when the source closes them.
    """

    def __init__(
        self, host: str, take_in: Callable[[memoryview], None], failed: Callable[[Exception], None]
    ) -> None:
        super().__init__(host)
        self._take_in = take_in
        self._failed = failed

    def connect(
        self, port: int, key: bytes, limit: timedelta, more: Sequence[PagePath] = (), cores: int = 1
    ) -> None:
        """Open all connections to the source, and receive on each in a thread. An address that does not
        answer is left out, with a note.

        :param cores: the number of cores of the source or the destination, whichever has fewer.
        :raises PageStreamError: the source can't be reached at any address, or has another key.
        """
        paths = [PagePath(self._address, port, own="", limit=limit), *more]
        reached = self._dial_each_path(paths, key, limit)
        self._open_rest_and_serve(reached, key, limit, cores)

    def _dial_each_path(
        self, paths: Sequence[PagePath], key: bytes, limit: timedelta
    ) -> dict[PagePath, _Dialled]:
        """Open a first connection on each path, all at once. Return those that have succeeded."""
        with ThreadPoolExecutor(len(paths)) as threads:
            attempts = {path: threads.submit(self._dial, path, key, limit) for path in paths}
        reached = dict[PagePath, _Dialled]()
        errors = dict[str, OSError]()
        for path, attempt in attempts.items():
            try:
                reached[path] = attempt.result()
            except OSError as error:
                errors[path.host] = error
        if not reached:
            raise self.fail(errors[self._address], ", ".join(errors)) from errors[self._address]
        self.notes += [f"no pages come from {host}: {_reason(error)}" for host, error in errors.items()]
        return reached

    def _open_rest_and_serve(
        self, reached: dict[PagePath, _Dialled], key: bytes, limit: timedelta, cores: int
    ) -> None:
        """Dial these paths in turn until all lanes and the control connection are open, and serve them."""
        opened = list(reached.values())
        usable = list(reached)
        count = 1 + len(usable) * lanes_for_each(len(usable), cores)
        try:
            while len(opened) < count:
                path = usable[len(opened) % len(usable)]
                opened.append(self._dial(path._replace(limit=limit), key, limit))
            for number, dialled in enumerate(opened):
                dialled.connection.send(JOIN, _PLACE.pack(number, count))
                threading.Thread(target=self._serve, args=[dialled], daemon=True).start()
        except OSError as error:
            raise self.fail(error, usable[len(opened) % len(usable)].host) from error

    def _dial(self, path: PagePath, key: bytes, limit: timedelta) -> _Dialled:
        local_address = (path.own, 0) if path.own else None
        link = self._register(
            socket.create_connection((path.host, path.port), path.limit.total_seconds(), local_address)
        )
        connection = EncryptedConnection(link, key, LARGEST_BATCH, limit, dialled=True)
        link.settimeout(limit.total_seconds())
        try:
            connection.receive()  # the source's `_FULL_PACKETS`
        except TimeoutError as error:
            raise TimeoutError("large packets don't arrive; compare the MTUs") from error
        link.settimeout(None)
        return _Dialled(path.host, connection)

    def _serve(self, lane: _Dialled) -> None:
        try:
            receive_batches(lane.connection, self._take_in)
        except Exception as error:
            self._failed(self.fail(error, lane.host))
