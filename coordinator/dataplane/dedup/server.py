"""The server with which the first tree of a group answers the claims of the other trees.

Each frame of an `EncryptedConnection` carries concatenated chunk ids. The answer has one byte for each: 1 if
the sender is to store the chunk, and 0 if it was claimed before.
"""

from __future__ import annotations

import socket
from functools import partial

from cw_snapshot.coordinator.protocol.acceptor import HANDSHAKE
from cw_snapshot.coordinator.protocol.encrypted_connection import EncryptedConnection
from cw_snapshot.coordinator.protocol.keyed_server import KeyedServer, listen_on
from cw_snapshot.storage.format.chunk_ids import ID_BYTES
from cw_snapshot.storage.write.claimed_chunks import ClaimedChunks

CLAIMS = 1
"""The type of all frames."""
MAX_IDS = 4096
"""The most chunk ids in one frame."""


class ClaimServer(KeyedServer[EncryptedConnection]):
    """Keeps a group's claims for one take, and answers those who have `key` on a free TCP port of `host`.

    :raises OSError: it can't listen there.
    """

    def __init__(self, host: str, key: bytes) -> None:
        self.claimed = ClaimedChunks()
        shake_hands = partial(EncryptedConnection, key=key, most=MAX_IDS * ID_BYTES, handshake=HANDSHAKE)
        super().__init__("claim", listen_on(host), shake_hands, self._answer_all, HANDSHAKE)
        self.start()

    def _answer_all(self, _link: socket.socket, encrypted: EncryptedConnection) -> None:
        while True:
            kind, ids = encrypted.receive()
            if kind != CLAIMS or len(ids) % ID_BYTES:
                return
            encrypted.send(CLAIMS, self.claimed.add(bytes(ids)))
