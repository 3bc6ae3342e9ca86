"""One tree's side of the deduplication within its group of trees.

Before a tree stores a chunk, it claims the chunk's id from the group's first tree. Only the tree whose claim
comes first stores the chunk.

The coordinator's `GroupRequest` names the group's trees, the host of the first, and an encryption key. During
preflight, the other trees connect to a free TCP port of the first tree's worker.

The first tree keeps 40 to 48 bytes for each chunk id. A tree that gets no connection within 3 s, or no answer
within 30 s, stores its chunks without asking. The take reports that as `claims-link`.
"""

from __future__ import annotations

import socket
import threading
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import compress

from cw_snapshot.coordinator.dataplane.dedup.groups import ChunkSample
from cw_snapshot.coordinator.dataplane.dedup.server import CLAIMS, MAX_IDS, ClaimServer
from cw_snapshot.coordinator.protocol import deadlines
from cw_snapshot.coordinator.protocol.encrypted_connection import EncryptedConnection
from cw_snapshot.coordinator.protocol.node_requests import GroupRequest
from cw_snapshot.storage.format.chunk_ids import ID_BYTES
from cw_snapshot.storage.interfaces import Claim
from cw_snapshot.storage.write.claimed_chunks import ClaimedChunks, to_claims


@dataclass(slots=True)
class _Call:
    """One thread's claims, waiting for their answer."""

    ids: Sequence[bytes]
    answer: bytes | None = None
    """For each id, 1 if this tree is to store the chunk, else 0. None until the group has been asked."""


class GroupMember:
    """A `ChunkBroker` that asks the first tree of the group who stores a chunk. It knows nothing of the
    repository, and never fails: without an answer, this tree stores the chunk.

    That is safe even if the first tree has recorded the claim, since it has then told the others that this
    tree stores the chunk.
    """

    def __init__(self, request: GroupRequest, tree: int) -> None:
        self._request = request
        self._own_claims = ClaimedChunks()
        self._calls: deque[_Call] = deque()
        self._asking = threading.Lock()
        self._server: ClaimServer | None = None
        self._dialling: threading.Thread | None = None
        self._socket: socket.socket | None = None
        self._link: EncryptedConnection | None = None
        self.sample = ChunkSample()
        self.trouble = ""
        """Why this tree stores chunks that others of its group may store too; empty if it does not."""
        leads_group = tree == request.trees[0] and len(request.trees) > 1
        if leads_group:
            try:
                self._server = ClaimServer(request.host, request.key)
            except OSError as error:
                self.trouble = f"can't listen on {request.host}: {error.strerror or error}"

    @property
    def port(self) -> int:
        """The port at which this tree answers the claims of its group; 0 if it does not."""
        return self._server.port if self._server else 0

    def connect(self, port: int) -> None:
        """Start connecting to the group's first tree, in the background."""
        dialling = threading.Thread(target=self._dial, args=(port,), name="claims", daemon=True)
        dialling.start()
        self._dialling = dialling

    def wait_until_connected(self) -> None:
        """Wait until `connect` has succeeded or failed. `claim` does not, because the job may be paused."""
        if self._dialling:
            self._dialling.join()

    def _dial(self, port: int) -> None:
        limit = deadlines.CLAIMS_DIAL
        try:
            self._socket = socket.create_connection((self._request.host, port), limit.total_seconds())
            link = EncryptedConnection(self._socket, self._request.key, MAX_IDS, limit, dialled=True)
            self._socket.settimeout(deadlines.CLAIMS_ANSWER.total_seconds())
            self._link = link
        except OSError as error:
            self.trouble = f"no connection to {self._request.host} port {port}: {error.strerror or error}"

    def claim(self, ids: Sequence[bytes]) -> Sequence[Claim]:
        """Return for each chunk id whether this tree is to store the chunk. Thread-safe."""
        # The group is asked only about the chunks that this tree has not claimed before.
        is_new_to_tree = self._own_claims.add(b"".join(ids))
        call = _Call(list(compress(ids, is_new_to_tree)))
        if not call.ids:
            return to_claims(is_new_to_tree)
        self._calls.append(call)
        with self._asking:
            if call.answer is None:  # otherwise another thread has asked for this call too
                self._answer_calls()
        assert call.answer is not None
        if len(call.answer) == len(ids):
            return to_claims(call.answer)
        # Put the group's answers in the places of the ids that it was asked about.
        answers = iter(call.answer)
        return to_claims(bytes(next(answers) if was_asked else 0 for was_asked in is_new_to_tree))

    def _answer_calls(self) -> None:
        """Ask for all threads that wait, so that the round trips don't limit how fast chunks are stored."""
        calls = [self._calls.popleft() for _ in range(len(self._calls))]
        ids = [chunk_id for call in calls for chunk_id in call.ids]
        self.sample.add(ids)
        frames = (b"".join(ids[start : start + MAX_IDS]) for start in range(0, len(ids), MAX_IDS))
        answers = b"".join(self._ask(frame) for frame in frames)
        for call in calls:
            call.answer = answers[: len(call.ids)]
            answers = answers[len(call.ids) :]

    def _ask(self, ids: bytes) -> bytes:
        if self._server:
            return self._server.claimed.add(ids)
        if self._link:
            try:
                self._link.send(CLAIMS, ids)
                _, answer = self._link.receive()
                return bytes(answer)
            except OSError as error:
                self._link = None
                self.trouble = f"the connection to {self._request.host} broke: {error.strerror or error}"
        # Without an answer, this tree stores all these chunks.
        return b"\1" * (len(ids) // ID_BYTES)

    def close(self) -> None:
        """Stop listening, and wake a thread that waits for the group's first tree."""
        if self._server:
            self._server.close()
        if self._socket:
            with suppress(OSError):
                self._socket.shutdown(socket.SHUT_RDWR)
            with self._asking:
                self._socket.close()
