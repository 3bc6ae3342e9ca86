"""The index, which says in which pack each chunk is: the stored index objects, and their union in memory.

    header  magic, version, number of packs, number of entries, repository id
    packs   one record per pack: digest, size of the object, number of entries; of an encrypted one its salt
    entries the footers of these packs, one after the other

A pack's *footer* is the list of chunks at its end, with one *entry* for each chunk. An index object is only a
copy of such footers: it can be lost and rebuilt.

In memory, the index is sorted arrays of 49 bytes per chunk.

A damaged index object blocks neither takes nor restores: its contents are read from the footers of all packs
that no intact index names. Takes don't rely on packs found in this way, because some may belong to dead
takes.
"""

from __future__ import annotations

import secrets
import struct
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, TypeVar

import numpy as np
from numpy.typing import NDArray

from cw_snapshot.storage.encryption.cipher import SALT_SIZE, RepositoryCipher
from cw_snapshot.storage.errors import (
    ForeignObjectError,
    IndexDamagedError,
    IntegrityError,
    UnsupportedFormatError,
)
from cw_snapshot.storage.format.chunk_ids import Ids
from cw_snapshot.storage.format.packs import (
    ENTRY,
    ENTRY_SIZE,
    HEADER_SIZE,
    MAX_PACK_SIZE,
    TRAILER_SIZE,
    Entries,
    Footer,
)
from cw_snapshot.storage.pages import Bytes

VERSION = 1
ENCRYPTED_VERSION = 2
FENCE_VERSION = 256
"""The version of the *fence*: an index object without packs, in a large repository (one that must be pruned
folder by folder). Older releases don't know this version, so they refuse to prune the repository, and to
delete the object in a repair.
"""
UPGRADE_FENCE_VERSION = 257
"""The fence's version after `repo upgrade`. It also stops the release a357bd17, which accepts `FENCE_VERSION`
but can't safely prune an upgraded repository.
"""
MAX_INDEX_SIZE = 4 << 30
"""Largest index object that a reader accepts, in bytes: 75 million chunks."""

_MAGIC = b"CWSNINDX"
_HEADER = struct.Struct("<8sIIQ16s")  # magic, version, number of packs, number of entries, repository id
_PACK = np.dtype([("digest", "u1", (32,)), ("size", "<u8"), ("count", "<u4"), ("mark", "<u4")])
_ENCRYPTED_PACK = np.dtype([*_PACK.descr, ("salt", "u1", (SALT_SIZE,))])

_KIND = "index"
_INTERIM = 0xFFFF_FFFF
"""The flag value by which an index object says that a pack was indexed while the take that wrote it was still
running. A prune then spares the pack for longer, since that take may still commit. It is stored in the `mark`
field of the pack's record, which has nothing to do with marks for deletion.
"""

_Word = TypeVar("_Word", np.uint64, np.uint32, np.uint8)

# Real hashes never give more distinct ids than this that share their first 64 bits.
_MAX_PREFIX_COLLISIONS = 256


@dataclass(frozen=True)
class IndexedPack:
    """One pack and the chunks in it."""

    digest: str
    size: int
    """The size of the pack object in bytes."""
    entries: Entries
    salt: bytes
    """The pack's encryption salt; empty if it is not encrypted."""
    interim: bool = False
    """Whether the pack was entered in the chunk index while the take that wrote it was still running. That
    take may run for hours more before it commits.
    """


def encode_index(packs: Sequence[IndexedPack], cipher: RepositoryCipher, *, unique: bool = False) -> Bytes:
    """Return the bytes of an index object, which lists `packs` and the chunks in each.

    Without encryption, the same packs in any order give the same bytes.

    :param unique: add random bytes, so that the result is never the same.
    """
    packs = sorted(packs, key=lambda pack: pack.digest)
    version, record = _version_and_record(cipher)
    table = np.zeros(len(packs), dtype=record)
    for row, pack in zip(table, packs, strict=True):
        row["digest"] = np.frombuffer(bytes.fromhex(pack.digest), dtype=np.uint8)
        row["size"] = pack.size
        row["count"] = len(pack.entries)
        row["mark"] = _INTERIM if pack.interim else 0
        if cipher.encrypts:
            row["salt"] = np.frombuffer(pack.salt, dtype=np.uint8)
    footers = [pack.entries.tobytes() for pack in packs]
    if unique:
        _add_random_bits(table, footers)
    entry_count = int(table["count"].sum(dtype=np.uint64))
    header = _HEADER.pack(_MAGIC, version, len(packs), entry_count, bytes.fromhex(cipher.repository_id))
    data = b"".join([header, table.tobytes(), *footers])
    return cipher.encrypt(data, _KIND)


def _add_random_bits(table: NDArray[np.void], footers: list[bytes]) -> None:
    """Put 32 random bits where readers ignore them: into the `mark` of a pack that is not interim, or else
    into the reserved bytes that end the last entry.
    """
    free_rows = np.flatnonzero(table["mark"] != _INTERIM)
    if len(free_rows):
        table["mark"][free_rows[0]] = secrets.randbelow(_INTERIM)
    elif footers and footers[-1]:
        footers[-1] = footers[-1][:-4] + secrets.token_bytes(4)


def encode_fence(cipher: RepositoryCipher, *, upgraded: bool) -> Bytes:
    """Return the bytes of the index object that keeps older releases from pruning a large repository."""
    version = UPGRADE_FENCE_VERSION if upgraded else FENCE_VERSION
    return cipher.encrypt(_HEADER.pack(_MAGIC, version, 0, 0, bytes.fromhex(cipher.repository_id)), _KIND)


def decode_index(data: Bytes, name: str, cipher: RepositoryCipher) -> list[IndexedPack]:
    """Parse the index object `name` into its packs. Their lists of chunks are views of `data`, or of what it
    was decrypted to.

    :raises IndexDamagedError: it is not an index, whatever the bytes.
    :raises ForeignObjectError: it was written for another repository.
    """
    try:
        data = cipher.decrypt(data, _KIND)
    except ValueError as error:
        raise IndexDamagedError(name=name, what=str(error)) from error

    if len(data) < _HEADER.size:
        raise IndexDamagedError(name=name, what="it is too short")
    magic, version, pack_count, entry_count, repository_id = _HEADER.unpack_from(data)
    if magic != _MAGIC:
        raise IndexDamagedError(name=name, what="it does not begin like an index")
    supported, record = _version_and_record(cipher)
    is_fence = version in (FENCE_VERSION, UPGRADE_FENCE_VERSION) and pack_count == 0
    if version != supported and not is_fence:
        raise UnsupportedFormatError(name=name, found=f"version {version}", supported=f"version {supported}")
    if repository_id.hex() != cipher.repository_id:
        raise ForeignObjectError(name=name, found=repository_id.hex(), expected=cipher.repository_id)

    entries_offset = _HEADER.size + pack_count * record.itemsize
    if len(data) != entries_offset + entry_count * ENTRY_SIZE:
        raise IndexDamagedError(name=name, what="its size does not match its header")
    table = np.frombuffer(data, dtype=record, count=pack_count, offset=_HEADER.size)
    if int(table["count"].sum(dtype=np.uint64)) != entry_count:
        raise IndexDamagedError(name=name, what="its packs do not add up to its entries")

    entries = np.frombuffer(data, dtype=ENTRY, count=entry_count, offset=entries_offset)
    packs = []
    begin = 0
    for row in table:
        size = int(row["size"])
        count = int(row["count"])
        pack_entries = entries[begin : begin + count]
        if not HEADER_SIZE + TRAILER_SIZE <= size <= MAX_PACK_SIZE:
            raise IndexDamagedError(name=name, what="a pack has an invalid size")
        salt = row["salt"].tobytes() if cipher.encrypts else b""
        Footer(pack_entries, salt).check(size, name, IndexDamagedError)
        digest = row["digest"].tobytes().hex()
        packs.append(IndexedPack(digest, size, pack_entries, salt, interim=int(row["mark"]) == _INTERIM))
        begin += count
    return packs


def _version_and_record(cipher: RepositoryCipher) -> tuple[int, np.dtype[np.void]]:
    """Return the format version of an index object, and the numpy dtype of its record for each pack. In an
    encrypted repository both differ, because the record also holds the pack's salt.
    """
    return (ENCRYPTED_VERSION, _ENCRYPTED_PACK) if cipher.encrypts else (VERSION, _PACK)


@dataclass(frozen=True)
class ChunkLocations:
    """Where some chunks are stored: the pack, offset, sizes and codec of each, as parallel arrays with one
    element for each chunk that was looked up.
    """

    pack: NDArray[np.uint32]
    """For each chunk, the pack that holds it, as a position in the index's list of packs
    (`ChunkIndex.packs`).
    """
    offset: NDArray[np.uint32]
    stored: NDArray[np.uint32]
    raw: NDArray[np.uint32]
    """The uncompressed size of each chunk, in bytes."""
    codec: NDArray[np.uint8]


class ChunkIndex:
    """An in-memory table of where each chunk of a repository is stored, sorted by chunk id. It uses 49 bytes
    of memory per chunk. Immutable, and so thread-safe.

    A pack is *live*, *marked* or *lost*. New snapshots may reuse the chunks of live packs only. A pack that
    is marked for deletion stays readable until a prune deletes it, but a take stores its chunks again. A lost
    pack is missing from the store, or has the wrong size.
    """

    def __init__(
        self,
        packs: Iterable[IndexedPack],
        lost: Collection[str] = (),
        marked: Collection[str] = (),
        *,
        complete: bool = False,
    ) -> None:
        """Build the table of where each chunk is stored, from `packs` and their lists of chunks.

        :param lost: digests of the packs that are missing or have the wrong size.
        :param marked: digests of the packs that are marked for deletion.
        :param complete: the repository has no other packs, so a chunk that is missing here does not exist.
        :raises IndexDamagedError: the chunk ids collide too often to be real hashes.
        """
        # Live packs come first, and the sort is stable: of several copies of a chunk the most
        # reliable one is found first.
        ordered = sorted(packs, key=lambda pack: (pack.digest in lost, pack.digest in marked))
        self.packs: tuple[str, ...] = tuple(pack.digest for pack in ordered)
        self.pack_sizes: tuple[int, ...] = tuple(pack.size for pack in ordered)
        self.pack_salts: tuple[bytes, ...] = tuple(pack.salt for pack in ordered)
        self.interim_packs = frozenset(pack.digest for pack in ordered if pack.interim)
        self.complete = complete
        self.unread: IntegrityError | None = None
        """A read that has failed while the index was loaded, so that it may lack chunks that exist."""
        self.wider: Callable[[], ChunkIndex] | None = None
        """For an index of only one tree's packs, its reader sets this to a function that returns the whole
        repository's index, in which a damaged chunk may have another copy.
        """
        # `self.packs` has the live packs, then the marked, then the lost. So a position tells a pack's state.
        self._first_lost = sum(digest not in lost for digest in self.packs)
        self._live_count = sum(digest not in lost and digest not in marked for digest in self.packs)

        # An id is kept as its head, the first 64-bit word, and its tail, the other three. The rows are sorted
        # by head alone.
        counts = np.array([len(pack.entries) for pack in ordered], dtype=np.int64)
        ids_by_pack = [pack.entries["id"] for pack in ordered]
        head = _concatenate([ids[:, 0] for ids in ids_by_pack], np.uint64)
        order = np.argsort(head, kind="stable")
        self._head = head[order]
        self._tail = np.empty((len(order), 3), dtype=np.uint64)
        for column in range(3):
            self._tail[:, column] = _concatenate([ids[:, column + 1] for ids in ids_by_pack], np.uint64)[
                order
            ]
        _check_collisions(self._head, self._tail)
        self._pack = np.repeat(np.arange(len(ordered), dtype=np.uint32), counts)[order]
        self._offset = _concatenate([pack.entries["offset"] for pack in ordered], np.uint32)[order]
        self._stored = _concatenate([pack.entries["stored"] for pack in ordered], np.uint32)[order]
        self._raw = _concatenate([pack.entries["raw"] for pack in ordered], np.uint32)[order]
        self._codec = _concatenate([pack.entries["codec"] for pack in ordered], np.uint8)[order]

    def __len__(self) -> int:
        """Return the number of stored chunks. A chunk that is in several packs counts once for each."""
        return len(self._head)

    def find(self, ids: Ids) -> NDArray[np.int64]:
        """Return the row of each id in this index, or -1 for an id that is not in it."""
        rows = np.full(len(ids), -1, dtype=np.int64)
        if not len(self._head):
            return rows
        head = np.ascontiguousarray(ids[:, 0])
        tail = ids[:, 1:]
        # `pending` has the positions in `ids` that are still searched for, and `candidates` the row that each
        # id is compared with next. Searching in sorted order reads the table's memory from front to back.
        pending = np.argsort(head)
        candidates = np.empty(len(ids), dtype=np.int64)
        candidates[pending] = np.searchsorted(self._head, head[pending])
        while len(pending):  # repeats only for ids that share their head with another id
            pending = pending[candidates[pending] < len(self._head)]
            pending = pending[self._head[candidates[pending]] == head[pending]]
            is_match = (self._tail[candidates[pending]] == tail[pending]).all(axis=1)
            rows[pending[is_match]] = candidates[pending[is_match]]
            pending = pending[~is_match]
            candidates[pending] += 1
        return rows

    def copies(self, chunk: Ids) -> NDArray[np.int64]:
        """Return the index's rows for all stored copies of one chunk: first those in ordinary packs, then in
        packs that are marked for deletion, then in missing packs.
        """
        (first,) = self.find(chunk)
        if first < 0:
            return np.zeros(0, dtype=np.int64)
        end = first + 1
        while end < len(self) and self._head[end] == self._head[first]:
            end += 1
        rows = np.arange(first, end)
        same: NDArray[np.bool_] = (self._tail[first:end] == chunk[:, 1:]).all(axis=1)
        return rows[same]

    def contains(self, ids: Ids) -> NDArray[np.bool_]:
        """Return for each chunk id whether a new snapshot may reuse the chunk: it is in a pack that is
        neither missing nor marked for deletion.
        """
        rows = self.find(ids)
        is_present = rows >= 0
        if self._live_count == len(self.packs):
            return is_present
        is_reusable = np.zeros_like(is_present)
        is_reusable[is_present] = self._pack[rows[is_present]] < self._live_count
        return is_reusable

    def locations(self, rows: NDArray[np.int64]) -> ChunkLocations:
        """Return the pack, offset, sizes and codec of the chunks in these rows of the index. The rows come
        from `find`, and none may be -1 (not found).
        """
        return ChunkLocations(
            pack=self._pack[rows],
            offset=self._offset[rows],
            stored=self._stored[rows],
            raw=self._raw[rows],
            codec=self._codec[rows],
        )

    def ids(self, rows: NDArray[np.int64]) -> Ids:
        """Return the ids of the chunks in these rows."""
        return np.column_stack([self._head[rows], self._tail[rows]])

    def indexed_packs(self, packs: Sequence[int]) -> list[IndexedPack]:
        """Return the digest, size and list of chunks of each pack whose position in `self.packs` is given."""
        rows = np.flatnonzero(np.isin(self._pack, packs))
        rows = rows[np.lexsort((self._offset[rows], self._pack[rows]))]
        entries = np.zeros(len(rows), ENTRY)
        locations = self.locations(rows)
        entries["id"] = self.ids(rows)
        for column in ("offset", "stored", "raw", "codec"):
            entries[column] = getattr(locations, column)
        begins = np.searchsorted(locations.pack, packs, "left")
        ends = np.searchsorted(locations.pack, packs, "right")
        return [
            IndexedPack(self.packs[pack], self.pack_sizes[pack], entries[begin:end], self.pack_salts[pack])
            for pack, begin, end in zip(packs, begins, ends, strict=True)
        ]

    def raw_bytes(self, chosen: NDArray[np.bool_]) -> int:
        """Return the total uncompressed size of the chunks flagged in `chosen`, a mask with one flag per
        chunk of this index.
        """
        return int(self._raw[chosen].sum(dtype=np.uint64))

    def is_lost(self, pack: int) -> bool:
        """Return whether the pack at this position of `self.packs` is missing or has the wrong size."""
        return pack >= self._first_lost


def _concatenate(parts: Sequence[NDArray[Any]], dtype: type[_Word]) -> NDArray[_Word]:
    """Concatenate `parts`, which may be empty, into one array of `dtype`."""
    joined = np.empty(sum(map(len, parts)), dtype=dtype)
    if parts:
        np.concatenate(parts, out=joined, casting="same_kind")
    return joined


def _check_collisions(head: NDArray[np.uint64], tail: NDArray[np.uint64]) -> None:
    """Raise `IndexDamagedError` if more distinct chunk ids share their first 64 bits than real hashes ever
    would.

    Copies of one chunk do not count: hundreds of jobs whose first takes run at once each store their common
    chunks.
    """
    same_head = np.flatnonzero(head[1:] == head[:-1])
    collisions = int((tail[same_head] != tail[same_head + 1]).any(axis=1).sum())
    if collisions > _MAX_PREFIX_COLLISIONS:
        raise IndexDamagedError(name="of the repository", what="it holds ids that can't be hashes")
