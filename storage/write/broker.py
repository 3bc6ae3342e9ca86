"""Deduplication for an operation that runs on a single node."""

from __future__ import annotations

from collections.abc import Sequence

from cw_snapshot.storage.format.chunk_ids import ids_from_list
from cw_snapshot.storage.format.index import ChunkIndex
from cw_snapshot.storage.interfaces import Claim
from cw_snapshot.storage.write.claimed_chunks import ClaimedChunks


class LocalBroker:
    """Decides who stores each chunk in an operation on one node: the first caller that asks, unless the
    repository already has the chunk.
    """

    def __init__(self, index: ChunkIndex) -> None:
        self._index = index
        self._claimed = ClaimedChunks()

    def claim(self, ids: Sequence[bytes]) -> Sequence[Claim]:
        known = self._index.contains(ids_from_list(ids)).tolist()
        unknown = [chunk for chunk, is_known in zip(ids, known, strict=True) if not is_known]
        answers = iter(self._claimed.claim(unknown))
        return [Claim.KNOWN if is_known else next(answers) for is_known in known]
