"""The chunks that have been claimed in one take."""

from __future__ import annotations

import ctypes
import threading
from collections.abc import Sequence

import numpy as np

from cw_snapshot.storage.format.chunk_ids import ID_BYTES
from cw_snapshot.storage.format.native import LIBRARY, address
from cw_snapshot.storage.interfaces import Claim

_add_ids = LIBRARY.cw_add_ids
_SIZE = ctypes.c_size_t
_add_ids.restype = _SIZE
_add_ids.argtypes = (ctypes.c_void_p, _SIZE, ctypes.c_void_p, _SIZE, _SIZE, ctypes.c_void_p)

_CLAIM_BY_FLAG = (Claim.PEER, Claim.YOURS)
"""The answer for an id that was there before (0), and for a new one (1)."""


class ClaimedChunks:
    """A `ChunkBroker` that gives each chunk to the first caller that asks for it. Thread-safe.

    It is an array of the ids and a hash table of their positions (native/storage/id_set.c): 40 to 48 bytes
    for each chunk, and no work under the GIL.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._ids = bytearray()
        self._slots = np.zeros(1, np.uint32)

    def add(self, ids: bytes) -> bytes:
        """Record concatenated ids. Return one byte for each: 1 if it is new, and 0 if it was there before."""
        is_new = bytearray(len(ids) // ID_BYTES)
        with self._lock:
            count = len(self._ids) // ID_BYTES
            # The table is kept at most half full. It grows to a power of two, and all ids are entered again.
            needed_slots = 2 * (count + len(is_new))
            if needed_slots > len(self._slots):
                self._slots = np.zeros(1 << (needed_slots - 1).bit_length(), np.uint32)
                self._add(0, count, None)
            self._ids += ids
            distinct_count = self._add(count, len(is_new), address(is_new))
            del self._ids[distinct_count * ID_BYTES :]
        return bytes(is_new)

    def _add(self, count: int, added: int, is_new: int | None) -> int:
        """Enter into the hash table the `added` ids that follow the first `count` of `_ids`. The new ones
        move up to close the gaps of the others. Return the number of distinct ids.

        :param is_new: the address of one byte for each added id, or None.
        """
        slots = self._slots
        return int(_add_ids(address(slots.data), len(slots), address(self._ids), count, added, is_new))

    def claim(self, ids: Sequence[bytes]) -> Sequence[Claim]:
        return to_claims(self.add(b"".join(ids)))


def to_claims(new: bytes) -> list[Claim]:
    """Convert the result of `ClaimedChunks.add` to a broker's answers."""
    return [_CLAIM_BY_FLAG[flag] for flag in new]
