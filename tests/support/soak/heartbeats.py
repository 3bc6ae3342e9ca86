"""Receives the heartbeats of `ranks.py`. They are the truth by which the product is judged.

The kernel adds the sender's real pid to each (unix(7), SO_PASSCRED), which no restore can bring back. So a
heartbeat from an earlier copy of a rank, after one from a later copy, proves that the rank runs twice.
"""

from __future__ import annotations

import socket
import struct
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from cw_snapshot.snapshot.kernel import procfs
from tests.support.soak.ranks import RankState

_CREDENTIALS = struct.Struct("iII")


@dataclass(eq=False)
class RankCopy:
    """One process that has been a rank."""

    rank: int
    pid: int
    starttime: int
    node: str
    step: int = 0
    condition: str = "runs"
    """`failed` or `finished` once it ends by itself."""

    @property
    def state(self) -> str:
        """Its state letter in /proc; X if it is gone."""
        with suppress(procfs.ProcessGoneError):
            stat = procfs.read_stat(self.pid)
            if stat.starttime == self.starttime and stat.state != "Z":
                return stat.state
        return "X"


class Heartbeats:
    """:param node_of: returns the node on which a process runs."""

    def __init__(self, folder: Path, ranks: int, node_of: Callable[[int], str]) -> None:
        self.copies: list[RankCopy] = []
        self.violations: list[str] = []
        self._node_of = node_of
        self._undisturbed = [RankState(rank) for rank in range(ranks)]
        self._values = [[state.value for state in self._undisturbed]]
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
        self._socket.bind(str(folder / "heartbeats"))
        self._thread = threading.Thread(target=self._receive, daemon=True)
        self._thread.start()

    def newest(self) -> list[RankCopy]:
        """Return the newest copy of each rank, in the order of the ranks."""
        by_rank = {copy.rank: copy for copy in self.copies}
        return [by_rank[rank] for rank in sorted(by_rank)]

    def close(self) -> None:
        self._socket.shutdown(socket.SHUT_RD)
        self._thread.join()
        self._socket.close()

    def _receive(self) -> None:
        while True:
            message, extras, *_ = self._socket.recvmsg(256, socket.CMSG_SPACE(_CREDENTIALS.size))
            if not message:
                return
            rank, step, value, condition = message.decode().split()
            copy = self._sender(int(rank), _CREDENTIALS.unpack(extras[0][2])[0])
            copy.step = int(step)
            if condition != "runs":
                copy.condition = condition
            if value != self._undisturbed_value(copy.rank, copy.step).hex():
                self.violations.append(f"a wrong value: {copy}")
            later = [other for other in self.copies[self.copies.index(copy) + 1 :] if other.rank == copy.rank]
            if later:
                self.violations.append(f"a rank runs twice: {copy} and {later[0]}")

    def _sender(self, rank: int, pid: int) -> RankCopy:
        starttime = 0  # it may be gone already
        with suppress(procfs.ProcessGoneError):
            starttime = procfs.read_stat(pid).starttime
        for copy in reversed(self.copies):
            if (copy.rank, copy.pid) == (rank, pid) and starttime in (0, copy.starttime):
                return copy
        self.copies.append(RankCopy(rank, pid, starttime, self._node_of(pid)))
        return self.copies[-1]

    def _undisturbed_value(self, rank: int, step: int) -> bytes:
        while len(self._values) <= step:
            for state in self._undisturbed:
                state.advance(b"".join(self._values[-1]))
            self._values.append([state.value for state in self._undisturbed])
        return self._values[step][rank]
