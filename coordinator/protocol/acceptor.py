"""Accept TCP connections on a port that anybody can reach, without letting slow clients block it.

An unauthenticated client has one deadline for all that it sends, so sending a byte now and then gains it no
time. When all slots are taken, a new client displaces a slow one.
"""

from __future__ import annotations

import errno
import math
import resource
import select
import socket
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta

MAX_CLIENTS = 256
"""Limit of unauthenticated connections on one port, each of which has a thread. It is lowered to an eighth of
the process's descriptor limit if that is less.
"""
HANDSHAKE = timedelta(seconds=10)
"""The time in which a client must authenticate."""
_DISPLACE_AFTER_SECONDS = 0.25
"""Seconds before an unauthenticated client may be disconnected to make room for a new one. So in a burst of
real clients, the later ones wait instead.
"""
_POLL_SECONDS = 0.05
"""Seconds between checks for clients that have not authenticated in time. It is also the wait before
accepting again when this process has run out of descriptors or threads.
"""


class Acceptor:
    """Serves each connection of a listener in a thread of its own.

    :param serve: gets each connection, which is closed afterwards unless it has called :meth:`trust` for it.
        Its reads and writes fail when the client's time is over. It may raise OSError.
    :param limit: how long a client may take to authenticate.
    """

    def __init__(
        self, listener: socket.socket, serve: Callable[[socket.socket], None], limit: timedelta
    ) -> None:
        self._listener = listener
        self._serve = serve
        self._limit = limit.total_seconds()
        descriptor_limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        self._max_clients = min(MAX_CLIENTS, descriptor_limit // 8)
        self._changed = threading.Condition()
        self._hosts: dict[socket.socket, str] = {}
        """The IP address of each connected client that has not authenticated yet."""
        self._clock_started: dict[socket.socket, float] = {}
        """For each unauthenticated client's socket, the monotonic time at which its time to authenticate
        began, oldest first. Clients that were disconnected, or that wait for this server, are left out.
        """

    def start(self) -> None:
        """Accept connections in a background thread, and close the listener afterwards."""

        def run() -> None:
            with self._listener:
                self.run()

        threading.Thread(target=run, name="acceptor", daemon=True).start()

    def run(self, limit: timedelta | None = None) -> None:
        """Accept connections until the listener is shut down, or for `limit`. Then disconnect all
        unauthenticated clients.
        """
        end = math.inf if limit is None else time.monotonic() + limit.total_seconds()
        arrivals = select.poll()
        with suppress(OSError, ValueError):  # the listener was shut down or closed
            self._listener.setblocking(False)
            arrivals.register(self._listener, select.POLLIN)
            while time.monotonic() < end:
                has_deadlines = limit is not None or bool(self._hosts)
                events = arrivals.poll(_POLL_SECONDS * 1e3 if has_deadlines else None)
                self._disconnect_older(self._limit)
                if not events:
                    continue
                _, event_mask = events[0]
                # If the listener was shut down, `_accept` raises, which ends the loop.
                listener_has_failed = event_mask != select.POLLIN
                if listener_has_failed or self._make_room():
                    self._accept()
        self._disconnect_older(0.0)

    def trust(self, link: socket.socket) -> None:
        """Mark a client as authenticated: its deadline is lifted, and the caller must close `link`.

        :raises TimeoutError: the client was disconnected just before.
        """
        with self._changed:
            self._stop_clock(link)
            del self._hosts[link]
            self._changed.notify()

    @contextmanager
    def deadline_suspended(self, link: socket.socket) -> Iterator[None]:
        """Within the `with` block, suspend a client's deadline to authenticate, because it is waiting for
        this server. Afterwards it gets the full time again.

        :raises TimeoutError: the client was disconnected just before.
        """
        with self._changed:
            self._stop_clock(link)
        yield
        with self._changed:
            self._clock_started[link] = time.monotonic()

    def _stop_clock(self, link: socket.socket) -> None:
        if self._clock_started.pop(link, None) is None:
            raise TimeoutError

    def _disconnect(self, link: socket.socket) -> None:
        del self._clock_started[link]
        with suppress(OSError):
            link.shutdown(socket.SHUT_RDWR)  # wakes its thread

    def _disconnect_older(self, seconds: float) -> None:
        with self._changed:
            cutoff = time.monotonic() - seconds
            for link in [link for link, since in self._clock_started.items() if since <= cutoff]:
                self._disconnect(link)

    def _make_room(self) -> bool:
        """Return whether another unauthenticated client may connect. If their limit is reached, disconnect
        the oldest client of the address that has the most.
        """
        with self._changed:
            if len(self._hosts) >= self._max_clients and self._clock_started:
                counts = Counter(self._hosts.values())
                # Among equals, `max` returns the first, and the dictionary has the oldest first.
                oldest = max(self._clock_started, key=lambda link: counts[self._hosts[link]])
                if time.monotonic() - self._clock_started[oldest] >= _DISPLACE_AFTER_SECONDS:
                    self._disconnect(oldest)
            return self._changed.wait_for(lambda: len(self._hosts) < self._max_clients, _POLL_SECONDS)

    def _accept(self) -> None:
        try:
            link, peer = self._listener.accept()
        except OSError as error:
            if error.errno in (errno.EINVAL, errno.EBADF):  # the listener was shut down or closed
                raise
            time.sleep(_POLL_SECONDS)
            return
        with self._changed:
            self._hosts[link] = peer[0]
            self._clock_started[link] = time.monotonic()
        try:
            threading.Thread(target=self._serve_client, args=[link], daemon=True).start()
        except RuntimeError:  # out of threads
            self._release(link)
            time.sleep(_POLL_SECONDS)

    def _serve_client(self, link: socket.socket) -> None:
        try:
            with suppress(OSError):
                self._serve(link)
        finally:
            self._release(link)

    def _release(self, link: socket.socket) -> None:
        with self._changed:
            self._clock_started.pop(link, None)
            if self._hosts.pop(link, None) is not None:
                link.close()
                self._changed.notify()
