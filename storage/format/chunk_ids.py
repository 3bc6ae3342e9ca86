"""Chunk ids: BLAKE3-256 of a chunk, keyed with the repository's key.

In bulk an id is a row of four 64-bit words, so that millions of them are one array of shape
(n, 4) that numpy can sort and compare. numpy is imported on first use, as in `manifest.py`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, TypeAlias

from blake3 import blake3

from cw_snapshot.storage.pages import Bytes

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray

ID_BYTES = 32

Ids: TypeAlias = "NDArray[np.uint64]"
"""An array of chunk ids with shape (n, 4). Each row holds one id's bytes in order."""


def chunk_id(data: Bytes, key: bytes) -> bytes:
    """Return the id of a chunk: its keyed BLAKE3 hash. Releases the GIL while it hashes."""
    return blake3(data, key=key).digest()


def ids_from_bytes(data: Bytes) -> Ids:
    """View concatenated 32-byte chunk ids as an array with one row for each id, without a copy."""
    import numpy as np

    return np.frombuffer(data, dtype="<u8").reshape(-1, 4)


def ids_from_list(ids: Sequence[bytes]) -> Ids:
    return ids_from_bytes(b"".join(ids))


def id_hex(row: Ids) -> str:
    """Format one chunk id as hexadecimal digits."""
    import numpy as np

    return np.ascontiguousarray(row).tobytes().hex()


def unique_ids(ids: Ids) -> tuple[Ids, NDArray[np.int64]]:
    """Return the distinct ids in order of first appearance, and each input row's position among them."""
    import numpy as np

    if not len(ids):
        return ids, np.zeros(0, dtype=np.int64)
    # Sorting brings equal ids together, as a group.
    order = np.lexsort(ids.T)
    ordered = ids[order]
    starts_group = np.ones(len(ids), dtype=np.bool_)
    starts_group[1:] = (ordered[1:] != ordered[:-1]).any(axis=1)
    # lexsort is stable: the first row of a group of equals is the one that appeared first.
    first_rows = order[starts_group]

    # Number the groups by their first appearance, and give each input row its group's number.
    by_appearance = np.argsort(first_rows)
    position_of_group = np.empty(len(first_rows), dtype=np.int64)
    position_of_group[by_appearance] = np.arange(len(first_rows))
    inverse = np.empty(len(ids), dtype=np.int64)
    inverse[order] = position_of_group[np.cumsum(starts_group) - 1]
    return ids[first_rows[by_appearance]], inverse
