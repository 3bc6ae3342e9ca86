"""A repository's packs and index objects: listing and reading them, and writing and loading the index.

Packs lie in 256 folders, by the first two digits of their digests. A *large* repository is pruned folder by
folder, and so keeps its index objects in such folders too. An index object's *key* is its name without
`index/`: `DIGEST`, or in a large repository `FOLDER/DIGEST`.

The modules of these formats are imported on first use. They need numpy, and a command that reads only commits
starts sooner without it.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence, Set
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, TypeVar

from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.backends.backend import MANY_REQUEST_THREADS, REQUEST_THREADS, Backend, StoredObject
from cw_snapshot.storage.backends.layout import pack_name
from cw_snapshot.storage.catalog.trash import TrashEntry, marked_among, read_trash
from cw_snapshot.storage.encryption.cipher import RepositoryCipher
from cw_snapshot.storage.errors import (
    IndexDamagedError,
    IntegrityError,
    ObjectMissingError,
    ObjectUnreadableError,
    PackDamagedError,
    UnsupportedFormatError,
)
from cw_snapshot.storage.format.config import RepositoryConfig

if TYPE_CHECKING:
    from cw_snapshot.storage.format.index import ChunkIndex, IndexedPack

_LISTING_TRIES = 8
INDEX_BATCH = 8 << 20
"""The most bytes of index objects that `iter_indexes` reads at once, by default."""

OnDamage = Callable[[IntegrityError], None]
_Catalog = TypeVar("_Catalog", bound="PackCatalog")


def pack_sizes(listing: Iterable[StoredObject]) -> dict[str, int]:
    """Return the size in bytes of every pack among these objects, by digest."""
    packs = {}
    for listed in listing:
        digest = layout.digest_of(listed.name)
        if digest is not None and listed.name == layout.pack_name(digest):
            packs[digest] = listed.size
    return packs


class PackCatalog:
    """The part of a `Repository` that knows its packs and index objects, and nothing of its snapshots."""

    def __init__(self, backend: Backend, config: RepositoryConfig) -> None:
        self.backend = backend
        self.config = config
        self.cipher = RepositoryCipher(config.repository_id, config.master)
        """Encrypts and decrypts the repository's objects; changes nothing if the repository is not
        encrypted.
        """
        self.warn: OnDamage = lambda _: None
        """Called with the error of each damaged object that does not stop the operation."""
        self.folders: frozenset[str] | None = None
        """The only folders whose packs and index objects are listed; None for all. See `in_folders`."""

    def in_folders(self: _Catalog, folders: Collection[str] | None) -> _Catalog:
        """Return a view of a large repository that lists only the packs and index objects of some folders.
        If `folders` is None, return the repository itself.

        `config.large` is not checked, since `repo upgrade` may have run after the config was read.
        """
        if folders is None:
            return self
        view = copy.copy(self)
        view.folders = frozenset(folders)
        return view

    def lists_pack(self, digest: str) -> bool:
        """Return whether the pack with this digest belongs to one of `folders`."""
        return self.folders is None or layout.folder_of_pack(digest) in self.folders

    def list_objects(self, prefix: str) -> Iterator[StoredObject]:
        """List the packs or the index objects of `folders`.

        :param prefix: `layout.PACKS` or `layout.INDEXES`.
        """
        folders = [""] if self.folders is None else sorted(self.folders)
        for folder in folders:
            yield from self.backend.list(layout.in_folder(prefix, folder))

    def put_index(self, packs: Sequence[IndexedPack], *, unique: bool = False) -> list[str]:
        """Index these packs, and return the keys of the new index objects: one, or in a large repository one
        for each of the packs' folders.

        :param unique: add random bits, so that no earlier object with the same packs has the same name.
        """
        from cw_snapshot.storage.format.index import encode_index

        by_folder: dict[str, list[IndexedPack]] = {}
        for pack in packs:
            folder = layout.folder_of_pack(pack.digest) if self.config.large else ""
            by_folder.setdefault(folder, []).append(pack)
        keys = []
        for folder, folder_packs in by_folder.items():
            data = encode_index(folder_packs, self.cipher, unique=unique)
            key = layout.in_folder("", folder) + layout.content_digest(data)
            keys.append(key)
            self.backend.put(layout.index_name(key), data)
        return keys

    def put_fence(self) -> None:
        """Store the *fence*: an empty index object of a version that older releases don't know, so that they
        refuse to prune this large repository. Their prune may keep a chunk's only copy in a folder that the
        chunk's tree does not name in its commit. Our prune of that folder would then delete the copy.
        """
        from cw_snapshot.storage.format.index import encode_fence

        data = encode_fence(self.cipher, upgraded=self.config.upgraded)
        self.backend.put(layout.index_name(layout.content_digest(data)), data)

    def index_keys(self, digests: Collection[str], folders: Collection[str] | None) -> list[str]:
        """Return the keys of index objects that a commit names. Some may have been merged since.

        :param folders: those of the commit's trees.
        """
        if not self.config.large:
            return list(digests)
        return [key for key in self.in_folders(folders).list_indexes() if layout.digest_of(key) in digests]

    def read_index(self, key: str) -> list[IndexedPack]:
        """Read and verify one index object, which lists the chunks of some packs."""
        return self.read_pack_list(layout.index_name(key))

    def read_pack_list(self, name: str) -> list[IndexedPack]:
        """Read and verify an object in the format of an index: an index, a tree's locations, or a hint."""
        from cw_snapshot.storage.format.index import MAX_INDEX_SIZE, decode_index

        data = layout.read_verified(self.backend, name, limit=MAX_INDEX_SIZE, damaged=IndexDamagedError)
        return decode_index(data, name, self.cipher)

    def list_indexes(self) -> dict[str, int]:
        """Return the size in bytes of each index object, by its key (`layout.index_name`)."""
        return {
            listed.name.removeprefix(layout.INDEXES): listed.size
            for listed in self.list_objects(layout.INDEXES)
            if layout.digest_of(listed.name) is not None
        }

    def list_packs(self) -> dict[str, int]:
        """Return the size in bytes of every pack, by digest."""
        return pack_sizes(self.list_objects(layout.PACKS))

    def load_index(
        self, on_damage: OnDamage | None = None, trash: Iterable[TrashEntry] | None = None
    ) -> ChunkIndex:
        """Return a `ChunkIndex`, which says in which pack each chunk is, built from all stored index objects.

        It notes the packs that are missing, have the wrong size or are marked for deletion. A take does not
        reuse their chunks, but stores them again.

        If an index object is damaged, the packs that no other one lists are read instead: each ends with a
        list of its own chunks. Those chunks can be restored, but no take reuses them. `repo verify` reports
        the damage, and a prune refuses to run until it is repaired.

        :param on_damage: called with the error of each damaged index object, instead of `warn`.
        :param trash: the lists of objects marked for deletion to go by; if None, all are read from the store.
        :raises UnsupportedFormatError: a newer version wrote an index object, and there is no `on_damage`.
        """
        from cw_snapshot.storage.format.index import ChunkIndex

        damage: list[IntegrityError] = []
        packs = self.read_indexes(damage.append)
        for error in damage:
            if on_damage is None and isinstance(error, UnsupportedFormatError):
                raise error
            report = on_damage or self.warn
            report(error)

        # The trash is read before the packs are listed. A prune deletes packs before their trash entry, so a
        # marked pack is either in an entry that we read, or no longer listed.
        if trash is None:
            trash = read_trash(self.backend, self.cipher, folders=self.folders)
        # Listed after the indexes were read: a pack is durable before an index names it.
        sizes = self.list_packs()
        not_reusable = marked_among(trash, packs.keys())
        if damage:
            unindexed = {digest: size for digest, size in sizes.items() if digest not in packs}
            unindexed_packs, footer_errors = self.read_footers(unindexed)
            damage += footer_errors
            packs.update((pack.digest, pack) for pack in unindexed_packs)
            # Takes must not reuse these packs: no readable index object names them, and perhaps none will.
            not_reusable = {*not_reusable, *unindexed}

        lost = {digest for digest, pack in packs.items() if sizes.get(digest) != pack.size}
        covers_all_packs = self.folders is None and sizes.keys() <= packs.keys()
        index = ChunkIndex(packs.values(), lost=lost, marked=not_reusable, complete=covers_all_packs)
        # After a failed read, a chunk that this index lacks may still exist. Readers then report that
        # failure.
        index.unread = next((error for error in damage if isinstance(error, ObjectUnreadableError)), None)
        return index

    def read_indexes(
        self, on_damage: OnDamage, select: Callable[[list[IndexedPack]], list[IndexedPack]] = list
    ) -> dict[str, IndexedPack]:
        """Read all index objects, and return each pack that they describe, with its list of chunks, by
        digest.

        :param select: given the packs of one object, returns those to keep. Called by several threads.
        """
        batches = self.iter_indexes(on_damage, select, batch_bytes=math.inf)
        return {pack.digest: pack for batch in batches for pack in batch}

    def iter_indexes(
        self,
        on_damage: OnDamage,
        select: Callable[[list[IndexedPack]], list[IndexedPack]] = list,
        batch_bytes: float = INDEX_BATCH,
    ) -> Iterator[list[IndexedPack]]:
        """Yield the packs of all index objects: of one at a time, or of several that together have at most
        `batch_bytes`. A pack may be in several objects. Prunes and takes may replace index objects meanwhile,
        so the listing is repeated until none was missed.
        """

        def read(key: str) -> list[IndexedPack] | IntegrityError:
            try:
                return select(self.read_index(key))
            except IntegrityError as error:
                return error

        def read_all(keys: Sequence[str]) -> list[list[IndexedPack] | IntegrityError]:
            if len(keys) == 1:
                return [read(keys[0])]
            pool = ThreadPoolExecutor(REQUEST_THREADS if math.isinf(batch_bytes) else MANY_REQUEST_THREADS)
            try:
                return list(pool.map(read, keys))
            finally:
                pool.shutdown(cancel_futures=True)

        finished_keys: set[str] = set()
        for attempt in range(_LISTING_TRIES + 1):
            # At least twice: a listing that runs during a replacement may miss both the old and the new.
            list_again = attempt == 0
            for keys in self._index_batches(finished_keys, batch_bytes):
                packs: list[IndexedPack] = []
                for key, packs_or_error in zip(keys, read_all(keys), strict=True):
                    # An object that was listed and is now missing has been replaced. That is damage only in
                    # the last attempt.
                    if isinstance(packs_or_error, ObjectMissingError) and attempt < _LISTING_TRIES:
                        list_again = True
                        continue
                    if isinstance(packs_or_error, IntegrityError):
                        on_damage(packs_or_error)
                    else:
                        packs += packs_or_error
                    finished_keys.add(key)
                yield packs
            if not list_again:
                break

    def _index_batches(self, finished_keys: Set[str], batch_bytes: float) -> list[list[str]]:
        """List the index objects not in `finished_keys`, and return their keys in batches of limited size."""
        batches: list[list[str]] = []
        filled = 0
        for key, size in self.list_indexes().items():
            if key not in finished_keys:
                filled += size
                if not batches or filled > batch_bytes:
                    batches.append([])
                    filled = size
                batches[-1].append(key)
        return batches

    def read_footers(self, sizes: Mapping[str, int]) -> tuple[list[IndexedPack], list[IntegrityError]]:
        """Read the footers (the lists of chunks at their ends) of packs that no index object describes.
        Return their contents, and the errors of unreadable ones.

        :param sizes: the size in bytes of each pack, by digest.
        """
        from cw_snapshot.storage.format.index import IndexedPack
        from cw_snapshot.storage.format.packs import read_footer

        def read(digest: str) -> IndexedPack | IntegrityError:
            try:
                footer = read_footer(self.backend, pack_name(digest), sizes[digest], self.cipher)
            except IntegrityError as error:
                return error
            return IndexedPack(digest, sizes[digest], footer.entries, footer.salt)

        with ThreadPoolExecutor(REQUEST_THREADS) as pool:
            outcomes = list(pool.map(read, sorted(sizes)))
        packs = [outcome for outcome in outcomes if isinstance(outcome, IndexedPack)]
        errors = [outcome for outcome in outcomes if isinstance(outcome, IntegrityError)]
        return packs, errors

    def lost_pack_error(self, digest: str, size: int) -> IntegrityError:
        """Return the error for a pack that is missing, or whose size is not the `size` that the chunk index
        records.
        """
        name = layout.pack_name(digest)
        actual_size = self.backend.head(name)
        if actual_size is None:
            return ObjectMissingError(name=name, store=self.backend.location)
        return PackDamagedError(name=name, what=f"it has {actual_size} bytes instead of {size}")
