"""Sets of stored chunks, kept as one bitmap for each pack that has a member.

To *mark* a chunk here means to add it to the set. That has nothing to do with marking a pack for deletion.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import numpy as np
from numpy.typing import NDArray

from cw_snapshot.storage.format.index import IndexedPack
from cw_snapshot.storage.read.read_plan import ChunkTable

EntryMask = NDArray[np.bool_]
"""One flag for each entry of a pack's list of chunks."""


class ChunkMarks:
    """A set of stored chunks, such as those that snapshots need. A chunk is named by its pack and its
    position there, so two copies of a chunk are two members. Iterating gives the digests of the packs.
    """

    def __init__(self) -> None:
        self._packs: dict[str, tuple[int, int]] = {}
        """For each pack, the bits of its marked chunks and their stored size in bytes."""
        self.chunks = self.raw_bytes = self.stored_bytes = 0

    def __len__(self) -> int:
        return len(self._packs)

    def __iter__(self) -> Iterator[str]:
        return iter(self._packs)

    def __contains__(self, digest: object) -> bool:
        return digest in self._packs

    def add(self, pack: IndexedPack, entries: NDArray[np.int64]) -> None:
        """Mark the chunks at these positions of a pack."""
        mask = np.zeros(len(pack.entries), np.bool_)
        mask[entries] = True
        old_bits, old_bytes = self._packs.get(pack.digest, (0, 0))
        new_bits = int.from_bytes(np.packbits(mask, bitorder="little").tobytes(), "little") & ~old_bits
        if new_bits:
            mask = _mask(new_bits, len(mask))
            new_bytes = int(pack.entries["stored"][mask].sum(dtype=np.uint64))
            self._packs[pack.digest] = old_bits | new_bits, old_bytes + new_bytes
            self.chunks += new_bits.bit_count()
            self.stored_bytes += new_bytes
            self.raw_bytes += int(pack.entries["raw"][mask].sum(dtype=np.uint64))

    def stored_in(self, digest: str) -> int:
        """Return the stored size in bytes of the marked chunks of a pack."""
        _, stored_bytes = self._packs.get(digest, (0, 0))
        return stored_bytes

    def mask(self, pack: IndexedPack) -> EntryMask:
        bits, _ = self._packs.get(pack.digest, (0, 0))
        return _mask(bits, len(pack.entries))


def _mask(bits: int, count: int) -> EntryMask:
    """Return the lowest `count` bits of an integer as flags."""
    data = bits.to_bytes(max(count, bits.bit_length()) // 8 + 1, "little")
    return np.unpackbits(np.frombuffer(data, np.uint8), count=count, bitorder="little").view(np.bool_)


def table_of(packs: Sequence[IndexedPack], masks: Sequence[EntryMask]) -> ChunkTable:
    """Return the table for reading the flagged chunks of one or more packs. Its column `pack` is a position
    in `packs`, and `number` one in that pack's entries.
    """
    numbers = [np.flatnonzero(mask) for mask in masks]

    def column(name: str) -> NDArray[np.generic]:
        return np.concatenate(
            [pack.entries[name][positions] for pack, positions in zip(packs, numbers, strict=True)]
        )

    return ChunkTable(
        ids=column("id").astype(np.uint64, copy=False),
        pack=np.repeat(np.arange(len(packs), dtype=np.uint32), [len(positions) for positions in numbers]),
        offset=column("offset").astype(np.uint32),
        stored=column("stored").astype(np.uint32, copy=False),
        raw=column("raw").astype(np.uint32, copy=False),
        codec=column("codec").astype(np.uint8, copy=False),
        number=np.concatenate(numbers),
    )
