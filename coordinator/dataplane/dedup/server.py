"""The server with which the first tree of a group answers the claims of the other trees.

Each frame of an `EncryptedConnection` carries concatenated chunk ids. The answer has one byte for each: 1 if
the sender is to store the chunk, and 0 if it was claimed before.
"""

from __future__ import annotations

import socket
from contextlib import suppress

from cw_snapshot.coordinator.protocol.acceptor import HANDSHAKE, Acceptor
from cw_snapshot.coordinator.protocol.encrypted_connection import EncryptedConnection
from cw_snapshot.storage.format.chunk_ids import ID_BYTES
from cw_snapshot.storage.write.claimed_chunks import ClaimedChunks

CLAIMS = 1
"""The type of all frames."""
MAX_IDS = 4096
"""The most chunk ids in one frame."""


class ClaimServer:
    """Keeps a group's claims for one take, and answers those who have `key` on a free TCP port of `host`.

    :raises OSError: it can't listen there.
    """

    def __init__(self, host: str, key: bytes) -> None:
        self.claimed = ClaimedChunks()
        self._key = key
        family, *_, address = socket.getaddrinfo(host or None, 0, flags=socket.AI_PASSIVE)[0]
        self._listener = socket.create_server(
            address, family=family, dualstack_ipv6=family == socket.AF_INET6
        )
        self.port: int = self._listener.getsockname()[1]
        self._acceptor = Acceptor(self._listener, self._serve, HANDSHAKE)
        self._acceptor.start()

    def _serve(self, link: socket.socket) -> None:
        encrypted = EncryptedConnection(link, self._key, MAX_IDS * ID_BYTES, HANDSHAKE)
        self._acceptor.trust(link)
        with link:
            while True:
                kind, ids = encrypted.receive()
                if kind != CLAIMS or len(ids) % ID_BYTES:
                    return
                encrypted.send(CLAIMS, self.claimed.add(bytes(ids)))

    def close(self) -> None:
        """Stop accepting connections. Those that exist are served until their trees close them."""
        with suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
