"""Reading chunks back: one ranged read, then decompress and verify each chunk in it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress

import numpy as np
from numpy.typing import NDArray

from cw_snapshot.storage.backends.backend import Backend
from cw_snapshot.storage.backends.layout import pack_name
from cw_snapshot.storage.encryption.cipher import RepositoryCipher
from cw_snapshot.storage.errors import ChunkDamagedError, IntegrityError
from cw_snapshot.storage.format.chunk_ids import id_hex
from cw_snapshot.storage.format.index import ChunkIndex
from cw_snapshot.storage.pages import Bytes, page_buffer
from cw_snapshot.storage.read.decoder import ChunkDecoder
from cw_snapshot.storage.read.delivery import Delivery
from cw_snapshot.storage.read.read_plan import ChunkTable, PackRead, ReadLimits, chunk_table, plan_reads

BATCH_BYTES = 2 << 20
"""The most bytes of decoded chunks that `ChunkFetcher.chunks` holds. A single larger chunk is held alone."""

OnDamage = Callable[[ChunkDamagedError], None]
"""A callback for each damaged chunk, also for one that has an intact copy."""


def read_stored(backend: Backend, index: ChunkIndex, read: PackRead, room: NDArray[np.uint8]) -> Bytes:
    """Fetch the byte range of `read` from its pack, still compressed and encrypted. The result may lie in
    `room`, which must be long enough.
    """
    return backend.get_range_into(pack_name(index.packs[read.pack]), read.offset, room.data[: read.length])


class ChunkFetcher:
    """Fetches chunks from their packs, and decrypts, decompresses and verifies them. A `ChunkTable` lists the
    chunks to read and where each is stored. Use one fetcher per thread.

    A damaged chunk is replaced by an intact copy. If there is none, a method with a callback `on_damage`
    skips the chunk, and the others raise `ChunkDamagedError`.
    """

    def __init__(
        self,
        backend: Backend,
        index: ChunkIndex,
        table: ChunkTable,
        key: bytes,
        cipher: RepositoryCipher,
        *,
        others: bool = True,
    ) -> None:
        """Prepare to read the chunks that `table` lists.

        :param key: the key of the hash that gives chunks their ids.
        :param others: replace a damaged chunk with an intact copy, if there is one.
        """
        self._tries_other_copies = others
        self._backend = backend
        self._index = index
        self._table = table
        self._key = key
        self._cipher = cipher
        self._decoder = ChunkDecoder(table, key)
        # Reused, so that they stay in the CPU caches and the kernel allocates no new pages.
        self._stored = self._chunks = np.empty(0, np.uint8)

    def deliver(self, read: PackRead, stored: Bytes, delivery: Delivery) -> None:
        """Write the verified chunks of `read` to their destinations. `stored` is what `read_stored` gave."""
        self._decode(read, read.rows, stored, delivery=delivery)

    def decode(self, read: PackRead, into: NDArray[np.uint8]) -> None:
        """Fetch `read`, and leave its verified chunks in `into`, back to back."""
        self._decode(read, read.rows, self._fetch(read), into=into)

    def verify(self, read: PackRead, on_damage: OnDamage) -> list[int]:
        """Fetch `read`, and return the rows of those of its chunks that have no intact copy."""
        return self._decode(read, read.rows, self._fetch(read), on_damage)

    def chunks(self, read: PackRead, on_damage: OnDamage | None = None) -> Iterator[tuple[int, memoryview]]:
        """Fetch `read`, and yield each chunk in it: its row in the table, and its verified bytes. The bytes
        are valid until the next iteration.
        """
        stored = self._fetch(read)
        ends = np.cumsum(self._table.raw[read.rows], dtype=np.int64)
        first = read.first
        bytes_before = 0
        while first < read.last:
            # A batch is the rows from `first` to before `last`: as many as fit, and at least one. `bounds`
            # has their offsets in the buffer.
            fitting_count = int(np.searchsorted(ends, bytes_before + BATCH_BYTES, side="right"))
            last = max(first + 1, read.first + fitting_count)
            bounds = [0, *(ends[first - read.first : last - read.first] - bytes_before).tolist()]
            if len(self._chunks) < bounds[-1]:
                self._chunks = page_buffer(bounds[-1])
            lost_rows = self._decode(read, slice(first, last), stored, on_damage, into=self._chunks)
            for row, begin, end in zip(range(first, last), bounds, bounds[1:], strict=False):
                if row not in lost_rows:
                    yield row, self._chunks.data[begin:end]
            first = last
            bytes_before += bounds[-1]

    def _fetch(self, read: PackRead) -> Bytes:
        if len(self._stored) < read.length:
            self._stored = page_buffer(read.length + read.length // 8)  # the next may be a little longer
        return read_stored(self._backend, self._index, read, self._stored)

    def _decode(
        self,
        read: PackRead,
        rows: slice,
        stored: Bytes,
        on_damage: OnDamage | None = None,
        *,
        into: NDArray[np.uint8] | None = None,
        delivery: Delivery | None = None,
    ) -> list[int]:
        """Decode these rows of `read` as `ChunkDecoder.decode` does, and replace the damaged chunks. Return
        the rows of those that have no intact copy.
        """
        table = self._table
        pack_cipher = self._cipher.for_pack(self._index.pack_salts[read.pack])
        faults = self._decoder.decode(rows, stored, read.offset, pack_cipher, into=into, delivery=delivery)
        lost_rows = []
        for row, fault in faults.items():
            name = pack_name(self._index.packs[read.pack])
            size = int(table.raw[row])
            damage = ChunkDamagedError(name=name, chunk=id_hex(table.ids[row]), what=fault)
            offset = int(table.raw[rows.start : row].sum(dtype=np.int64))
            place = np.empty(size, np.uint8) if into is None else into[offset : offset + size]
            if self._tries_other_copies and self._read_other_copy(row, place.data):
                if delivery:
                    delivery.write(slice(row, row + 1), place)
            elif on_damage is None:
                raise damage
            else:
                lost_rows.append(row)
            if on_damage is not None:
                on_damage(damage)
        return lost_rows

    def _read_other_copy(self, row: int, place: memoryview) -> bool:
        """Look for an intact copy of the damaged chunk in this `row` of the table of chunks to read, in
        another pack or in a replica of its pack. Write it to the buffer `place`, and return whether there was
        one.
        """
        wider = self._index.wider
        if self._read_copy_in(self._index, row, place):
            return True
        return wider is not None and self._read_copy_in(wider(), row, place)

    def _read_copy_in(self, index: ChunkIndex, row: int, place: memoryview) -> bool:
        chunk = self._table.ids[row : row + 1]
        damaged_location = self._index.packs[self._table.pack[row]], self._table.offset[row]
        for index_row in index.copies(chunk):
            table = chunk_table(chunk, np.zeros(1, np.int64), np.array([index_row]), index)
            if table.raw[0] != len(place):  # one of the two indexes has a wrong size for this chunk
                continue
            digest = index.packs[table.pack[0]]
            # The damaged copy itself is worth reading again only from a replica of its pack.
            is_damaged_copy = (digest, table.offset[0]) == damaged_location
            backends = self._backend.replicas(pack_name(digest)) if is_damaged_copy else [self._backend]
            for backend in backends:
                fetcher = ChunkFetcher(backend, index, table, self._key, self._cipher, others=False)
                with suppress(IntegrityError):
                    for _, data in fetcher.chunks(plan_reads(table, ReadLimits())[0]):
                        place[:] = data
                    return True
        return False
