"""A page worker's connection to a parent of 56b7c01c, whose operation began before an upgrade."""

from __future__ import annotations

import io
from multiprocessing.connection import Connection
from typing import Any

from cw_snapshot.legacy import pickles


class ReleasedConnection(Connection):
    """Sends and receives pickles with that release's names of modules."""

    def send(self, obj: Any) -> None:
        self.send_bytes(pickles.dumps(obj))

    def recv(self) -> Any:
        return pickles.ReleasedUnpickler(io.BytesIO(self.recv_bytes())).load()
