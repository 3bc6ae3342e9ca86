"""The chunks that have been claimed in one take."""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Sequence

from cw_snapshot.storage.format.chunk_ids import ID_BYTES
from cw_snapshot.storage.interfaces import Claim

_PREFIX = 2
"""The bytes of an id that select its array. With 65,536 arrays, each has 600 of 40 million ids."""
_REST = ID_BYTES - _PREFIX


class ClaimedChunks:
    """A `ChunkBroker` that gives each chunk to the first caller that asks for it. Thread-safe.

    The ids are kept whole, in byte arrays that are searched linearly. That needs a third of the memory of a
    set, and never stops its callers to grow a table.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._arrays: dict[bytes, bytearray] = defaultdict(bytearray)

    def add(self, ids: bytes) -> bytes:
        """Record concatenated ids. Return one byte for each: 1 if it is new, and 0 if it was there before."""
        new, arrays = bytearray(), self._arrays
        with self._lock:
            for at in range(_PREFIX, len(ids), ID_BYTES):
                array, rest = arrays[ids[at - _PREFIX : at]], ids[at : at + _REST]
                found = array.find(rest)
                while found > 0 and found % _REST:  # it spans two ids
                    found = array.find(rest, found + 1)
                if found < 0:
                    array += rest
                new.append(found < 0)
        return bytes(new)

    def claim(self, ids: Sequence[bytes]) -> Sequence[Claim]:
        return to_claims(self.add(b"".join(ids)))


def to_claims(new: bytes) -> list[Claim]:
    """Convert the result of `ClaimedChunks.add` to a broker's answers."""
    return list(map((Claim.PEER, Claim.YOURS).__getitem__, new))
