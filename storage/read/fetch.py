"""Reading chunks back: one ranged read, then decompress and verify each chunk in it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import pairwise

import numpy as np
from numpy.typing import NDArray

from cw_snapshot.storage.backends.backend import Backend
from cw_snapshot.storage.backends.layout import pack_name
from cw_snapshot.storage.encryption.cipher import PackCipher, RepositoryCipher
from cw_snapshot.storage.errors import ChunkDamagedError, IntegrityError
from cw_snapshot.storage.format.chunk_ids import ID_BYTES, chunk_id, id_hex
from cw_snapshot.storage.format.codec import Decompressor, FrameBatch
from cw_snapshot.storage.format.index import ChunkIndex
from cw_snapshot.storage.pages import Bytes, page_buffer
from cw_snapshot.storage.read.read_plan import ChunkTable, PackRead, ReadLimits, chunk_table, plan_reads

BATCH_BYTES = 2 << 20
"""The most bytes of chunks, measured uncompressed, that one thread decrypts, decompresses and verifies at a
time. A single larger chunk is processed alone.
"""


def read_stored(backend: Backend, index: ChunkIndex, read: PackRead) -> Bytes:
    """Fetch the byte range of `read` from its pack, still compressed and encrypted."""
    return backend.get_range(pack_name(index.packs[read.pack]), read.offset, read.length)


@dataclass(frozen=True)
class DecodedChunks:
    """A batch of decompressed and verified chunks in one buffer."""

    data: memoryview
    places: list[tuple[int, int, int]]
    """For each chunk: its row in the `ChunkTable` of chunks to read, and where it begins and ends in the
    buffer `data`.
    """


class ChunkFetcher:
    """Fetches chunks from their packs, and decrypts, decompresses and verifies them. A `ChunkTable` lists the
    chunks to read and where each is stored. Use one fetcher per thread.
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
        self._others = others
        self._backend = backend
        self._index = index
        self._table = table
        self._key = key
        self._cipher = cipher
        self._decompressor = Decompressor()
        # Reused, so it stays in the CPU caches and the kernel allocates no new pages.
        self._decrypted = self._chunks = np.empty(0, np.uint8)

    def chunks(
        self, read: PackRead, on_damage: Callable[[ChunkDamagedError], None] | None = None
    ) -> Iterator[tuple[int, memoryview]]:
        """Fetch one byte range of a pack (`read`), and yield each chunk in it: its row in the table of chunks
        to read, and its verified bytes. The bytes are valid until the next iteration.
        """
        for found in self.batches(read, on_damage):
            for row, begin, end in found.places:
                yield row, found.data[begin:end]

    def batches(
        self,
        read: PackRead,
        on_damage: Callable[[ChunkDamagedError], None] | None = None,
        *,
        stored: Bytes | None = None,
        into: NDArray[np.uint8] | None = None,
    ) -> Iterator[DecodedChunks]:
        """Fetch one byte range of a pack (`read`), and yield its chunks several at a time, each decompressed
        and verified against its id.

        :param on_damage: called for each damaged chunk, which is skipped unless it has an intact copy.
            Without this callback, damage to a chunk that has no intact copy is raised.
        :param stored: the bytes of that range, if the caller has already fetched them (`read_stored`).
        :param into: a buffer with room for all the decompressed chunks. Without it, each yielded group of
            chunks overwrites the previous one.
        """
        data = memoryview(read_stored(self._backend, self._index, read) if stored is None else stored)
        pack = self._cipher.for_pack(self._index.pack_salts[read.pack])
        ends = np.cumsum(self._table.raw[read.first : read.last], dtype=np.int64)
        first, before = read.first, 0
        while first < read.last:
            fits = int(np.searchsorted(ends, before + BATCH_BYTES, side="right"))
            last = max(first + 1, read.first + fits)
            bounds = [0, *(ends[first - read.first : last - read.first] - before).tolist()]
            if into is None:
                self._chunks = _grow_buffer(self._chunks, bounds[-1])
            chunks = self._chunks.data if into is None else into.data[before:]
            faults = self._decode(data, read.offset, slice(first, last), pack, chunks=chunks, bounds=bounds)
            for row in sorted(faults):
                name, chunk = pack_name(self._index.packs[read.pack]), id_hex(self._table.ids[row])
                damage = ChunkDamagedError(name=name, chunk=chunk, what=faults[row])
                begin, end = bounds[row - first], bounds[row - first + 1]
                if self._others and self._read_other_copy(row, chunks[begin:end]):
                    del faults[row]
                elif on_damage is None:
                    raise damage
                if on_damage is not None:
                    on_damage(damage)
            places = zip(range(first, last), bounds[:-1], bounds[1:], strict=True)
            yield DecodedChunks(chunks, [place for place in places if place[0] not in faults])
            first, before = last, before + bounds[-1]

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
        damaged = self._index.packs[self._table.pack[row]], self._table.offset[row]
        for at in index.copies(chunk):
            table = chunk_table(chunk, np.zeros(1, np.int64), at[None], index)
            if table.raw[0] != len(place):  # one of the two indexes lies
                continue
            digest = index.packs[table.pack[0]]
            same = (digest, table.offset[0]) == damaged
            for backend in self._backend.replicas(pack_name(digest)) if same else [self._backend]:
                other = ChunkFetcher(backend, index, table, self._key, self._cipher, others=False)
                with suppress(IntegrityError):
                    for _, data in other.chunks(plan_reads(table, ReadLimits())[0]):
                        place[:] = data
                    return True
        return False

    def _decode(
        self,
        data: memoryview,
        begin: int,
        rows: slice,
        pack: PackCipher,
        *,
        chunks: memoryview,
        bounds: list[int],
    ) -> dict[int, str]:
        """Decrypt, decompress and verify the chunks in these `rows` of the table of chunks to read. Write
        them to the buffer `chunks`, at the offsets `bounds`. Returns errors by row.

        :param data: the pack's bytes, starting at offset `begin`.
        """
        table = self._table
        offset, stored = table.offset[rows], table.stored[rows]
        at = offset - np.uint32(begin)
        faults: dict[int, str] = {}
        if pack.overhead:
            self._decrypted = _grow_buffer(self._decrypted, int(stored.sum(dtype=np.int64)))
            places = zip(at.tolist(), stored.tolist(), offset.tolist(), strict=True)
            encrypted = ((data[here : here + size], place) for here, size, place in places)
            faults = pack.decrypt_all(encrypted, self._decrypted.data)
            stored = stored - np.uint32(pack.overhead)
            at = np.cumsum(stored, dtype=np.uint32) - stored
            data = self._decrypted.data
        frames = FrameBatch(data, at, stored, table.codec[rows], table.raw[rows])
        faults = self._decompressor.decompress(frames, chunks[: bounds[-1]]) | faults
        expected = table.ids[rows].tobytes()
        ids = [chunk_id(chunks[first:last], self._key) for first, last in pairwise(bounds)]
        if b"".join(ids) != expected:
            for number, found in enumerate(ids):
                if found != expected[ID_BYTES * number : ID_BYTES * (number + 1)]:
                    faults.setdefault(number, "its hash does not match its id")
        return {rows.start + number: fault for number, fault in faults.items()}


def _grow_buffer(memory: NDArray[np.uint8], nbytes: int) -> NDArray[np.uint8]:
    return memory if len(memory) >= nbytes else page_buffer(nbytes)
