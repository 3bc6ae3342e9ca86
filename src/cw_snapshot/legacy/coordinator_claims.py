"""Lets a node ask the coordinator which of its chunks to store, so that no two nodes store the same chunk.

Such a question is a *claim*, and whoever answers it is a *broker*. Today, groups of trees settle their claims
among themselves (coordinator/dataplane/dedup). This module serves takes in which the coordinator or an agent
is too old for that. `WireBroker` is the node's side, and `answer_claim` the coordinator's.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future

from cw_snapshot.coordinator.protocol.wire import agent_pb2 as wire
from cw_snapshot.errors import CwError, ExitCode
from cw_snapshot.storage.format.chunk_ids import ID_BYTES
from cw_snapshot.storage.interfaces import ChunkBroker, Claim

_CODES = {Claim.KNOWN: 0, Claim.PEER: 1, Claim.YOURS: 2}
_CLAIMS = {code: claim for claim, code in _CODES.items()}


class BrokerGoneError(CwError):
    """The connection to the coordinator was lost while the job's memory was being stored. The job keeps
    running.

    Fix: take again.
    """

    code = "broker-gone"
    exit_code = ExitCode.LOST


class WireBroker:
    """Asks the coordinator, for one node of a take, which chunks this node is to store. Any thread may call
    it.
    """

    def __init__(self, send: Callable[[wire.FromNode], None]) -> None:
        self._send = send
        self._lock = threading.Lock()
        self._waiting: dict[int, Future[bytes]] = {}
        self._last = 0
        self._gone = False

    def claim(self, ids: Sequence[bytes]) -> Sequence[Claim]:
        """Ask the coordinator who stores each of these chunks, and wait for the answer.

        :raises BrokerGoneError: no answer will come.
        """
        answer: Future[bytes] = Future()
        with self._lock:
            if self._gone:
                raise BrokerGoneError()
            self._last += 1
            request = self._last
            self._waiting[request] = answer
        try:
            self._send(wire.FromNode(claim=wire.Claim(request=request, chunks=b"".join(ids))))
        except OSError as error:
            raise BrokerGoneError() from error
        return [_CLAIMS[code] for code in answer.result()]

    def deliver(self, claims: wire.Claims) -> None:
        """Hand the coordinator's answer to the thread that waits for it in :meth:`claim`."""
        with self._lock:
            waiting = self._waiting.pop(claims.request, None)
        if waiting is not None:
            waiting.set_result(claims.answers)

    def disconnect(self) -> None:
        """Fail all threads that wait to hear from the coordinator who stores their chunks, because no more
        answers will come.
        """
        with self._lock:
            self._gone = True
            waiting = list(self._waiting.values())
            self._waiting.clear()
        for answer in waiting:
            answer.set_exception(BrokerGoneError())


def answer_claim(broker: ChunkBroker, claim: wire.Claim) -> wire.Claims:
    """Tell a node, for each chunk that it offers, whether the repository has it already, another node stores
    it, or this node is to store it.
    """
    chunks = claim.chunks
    ids = [chunks[offset : offset + ID_BYTES] for offset in range(0, len(chunks), ID_BYTES)]
    return wire.Claims(request=claim.request, answers=bytes(_CODES[answer] for answer in broker.claim(ids)))
