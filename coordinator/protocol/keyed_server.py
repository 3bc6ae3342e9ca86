"""The TCP server for every port whose clients must first prove that they have a key."""

from __future__ import annotations

import logging
import socket
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from typing import Generic, TypeVar

from cw_snapshot.coordinator.protocol.acceptor import Acceptor

_Client = TypeVar("_Client")
_log = logging.getLogger(__name__)


def listen_on(host: str, port: int = 0) -> socket.socket:
    """Listen on the first address of `host`, by default on a free port."""
    family, *_, address = socket.getaddrinfo(host or None, port, flags=socket.AI_PASSIVE)[0]
    is_ipv6 = family == socket.AF_INET6
    return socket.create_server(address, family=family, backlog=socket.SOMAXCONN, dualstack_ipv6=is_ipv6)


def listen_everywhere(port: int = 0) -> socket.socket:
    """Listen on all addresses of this node, also those of IPv6 if it has that."""
    return listen_on("::" if socket.has_dualstack_ipv6() else "0.0.0.0", port)  # noqa: S104


class KeyedServer(Generic[_Client]):
    """Authenticates each client of `listener` and then serves it, in a thread of its own.

    :param name: names the server in the log.
    :param authenticate: does the handshake, and raises OSError unless the client has the key. That error is
        logged, so it must not quote what the client has sent.
    :param serve: gets the socket and the result of `authenticate`. It may raise OSError.
    :param limit: how long a client may take to authenticate.
    :param hands_over: the socket belongs to `serve`, and is not closed when that ends.
    """

    def __init__(
        self,
        name: str,
        listener: socket.socket,
        authenticate: Callable[[socket.socket], _Client],
        serve: Callable[[socket.socket, _Client], None],
        limit: timedelta,
        *,
        hands_over: bool = False,
    ) -> None:
        self._name = name
        self.listener = listener
        self._authenticate = authenticate
        self._serve = serve
        self._hands_over = hands_over
        self._acceptor = Acceptor(listener, self._admit, limit)
        self.port: int = listener.getsockname()[1]
        _log.debug("the %s server listens on port %d", name, self.port)

    def start(self) -> None:
        """Accept clients in the background until :meth:`close`, and then close the listener."""
        self._acceptor.start()

    def run(self, limit: timedelta) -> None:
        """Accept clients until :meth:`close`, or for `limit`. The caller closes the listener."""
        self._acceptor.run(limit)

    def close(self) -> None:
        """Accept no more clients. Those that have authenticated are served until they leave."""
        with suppress(OSError):
            self.listener.shutdown(socket.SHUT_RDWR)

    def _admit(self, link: socket.socket) -> None:
        # Without the port, so that the log's limit on repeated lines holds for a client that keeps trying.
        host = link.getpeername()[0]
        try:
            client = self._authenticate(link)
            self._acceptor.trust(link)
        except OSError as error:
            _log.info("the %s server refuses %s: %r", self._name, host, error)
            return
        try:
            self._serve(link, client)
        except OSError as error:  # also the usual end, when the client leaves
            _log.debug("the %s server's connection with %s has ended: %r", self._name, host, error)
        finally:
            if not self._hands_over:
                link.close()
