"""A page worker's connection to a parent process of release 0.2.0 (commit 56b7c01c).

A page worker is a child process that stores or restores one large rank's memory. If cw-snapshot is upgraded
during an operation, the old parent starts a worker with today's code, in which modules have other names.
"""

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
