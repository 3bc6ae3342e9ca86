"""Finding the packs that hold one tree's chunks, at a cost that does not grow with the repository.

A tree's *locations* are a stored object that lists the packs which its take stored or reused, with their
chunks. The trees of a take form *groups*, within which a common chunk is stored by only one tree. Such a
chunk is in that tree's locations. Locations are never updated. So the repository's index objects, which list
all packs, are still needed for chunks that a prune has moved, and for old snapshots without locations.

A reader (`read/tree_index.py`) avoids the packs that a prune may delete within the hour. It looks in these
places, in order, until it has found every chunk:

1. the tree's locations, and then those of its group (`ChunkSearch.in_locations`);
2. the index objects, a few at a time (`ChunkSearch.in_index`);
3. the whole index, loaded into memory. That also serves to find another copy of a damaged chunk.

A *large* repository is pruned one folder of packs at a time, and a chunk moves only within its folder. So
there, step 2 searches only the folders of the packs that the locations name.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.backends.backend import MANY_REQUEST_THREADS, Backend
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import IntegrityError
from cw_snapshot.storage.format.index import ChunkIndex, IndexedPack
from cw_snapshot.storage.format.manifest import Manifest, ManifestRef


def read_locations(repository: Repository, digest: str) -> list[IndexedPack]:
    """Return the packs that one tree stored or reused.

    :raises IntegrityError: the object is missing or damaged.
    """
    return repository.read_pack_list(layout.locations_name(digest))


def object_sizes(backend: Backend, names: Sequence[str]) -> list[int | None]:
    """Return the size of each object in bytes, or None if it is missing. Asks the store in parallel."""
    threads = min(MANY_REQUEST_THREADS, len(names))
    if threads < 2:
        return [backend.head(name) for name in names]
    pool = ThreadPoolExecutor(threads, "cw-head")
    try:
        return list(pool.map(backend.head, names))
    finally:
        pool.shutdown(cancel_futures=True)


def existing_packs(backend: Backend, packs: Sequence[IndexedPack]) -> list[IndexedPack]:
    """Return those of `packs` that the store has, with the right size."""
    sizes = object_sizes(backend, [layout.pack_name(pack.digest) for pack in packs])
    return [pack for pack, size in zip(packs, sizes, strict=True) if size == pack.size]


class ChunkSearch:
    """Collects existing packs until each chunk of a manifest is in one. It keeps no other packs in memory.

    :param avoid: digests of packs that must not be used.
    """

    def __init__(self, repository: Repository, manifest: Manifest, avoid: Container[str] = ()) -> None:
        self._given_repository = repository
        self._manifest = manifest
        self._avoid = avoid
        self.repository = repository
        """What `in_index` searches: the whole repository, until `in_locations` narrows it to some folders."""
        self.packs: dict[str, IndexedPack] = {}
        """The packs found so far, by digest."""
        self.missing: NDArray[np.int64] = np.argsort(manifest.chunks[:, 0])
        """The positions in the manifest of the chunks that none of `packs` has, sorted by the first word of
        their ids.
        """
        self._missing_first_words = manifest.chunks[self.missing, 0]
        self._index: ChunkIndex | None = None
        """The index of `packs`, if the search has happened to build it."""

    def index(self) -> ChunkIndex:
        """Return the index of the packs found so far."""
        return ChunkIndex(self.packs.values()) if self._index is None else self._index

    def in_locations(self, ref: ManifestRef) -> None:
        """Search the tree's own locations, and then those of its group until nothing is missing. Locations
        that can't be read are skipped.

        If the locations show in which folders all chunks must be, `self.repository` becomes a view of those.
        """
        digests = [digest for digest in dict.fromkeys((self._manifest.locations, *ref.peers)) if digest]
        folders: set[str] = set()
        read_count = 0
        for digest in digests:
            if len(self.missing):
                with suppress(IntegrityError):
                    packs = read_locations(self._given_repository, digest)
                    read_count += 1
                    folders.update(layout.folder_of_pack(pack.digest) for pack in packs)
                    self._add(self._useful(packs))

        has_read_all = 0 < read_count == len(digests)
        is_whole_repository = self._given_repository.folders is None
        if has_read_all and is_whole_repository and self._chunks_stay_in_folders(ref):
            self.repository = self._given_repository.in_folders(folders)

    def in_index(self) -> None:
        """If chunks are missing, search the index objects of `repository`, a few at a time. Damaged ones
        are skipped.
        """
        if len(self.missing):
            self._add(list(self.repository.read_indexes(lambda _: None, self._useful).values()))

    def _chunks_stay_in_folders(self, ref: ManifestRef) -> bool:
        config = self._given_repository.config
        # A tree that names no folders may be from before `repo upgrade` made the repository large. Until
        # then, a prune could move its chunks into any folder.
        may_predate_upgrade = config.upgraded and ref.folders is None
        return config.large and not may_predate_upgrade

    def _useful(self, packs: Iterable[IndexedPack]) -> list[IndexedPack]:
        """Return the usable packs that may hold a missing chunk. Their entries are copied, so that the
        object that they came from can be freed.
        """
        useful = []
        for pack in packs:
            if not self._may_have_missing(pack) or pack.digest in self.packs:
                continue
            # `avoid` is asked last, because it may have to read the marks for deletion from the store.
            if pack.digest not in self._avoid:
                useful.append(replace(pack, entries=pack.entries.copy()))
        return useful

    def _may_have_missing(self, pack: IndexedPack) -> bool:
        """Compare only the first word of each id, by binary search. `_add` compares the whole ids."""
        first_words = pack.entries["id"][:, 0]
        positions = self._missing_first_words.searchsorted(first_words)
        return bool((self._missing_first_words.take(positions, mode="clip") == first_words).any())

    def _add(self, packs: Sequence[IndexedPack]) -> None:
        """Add those of `packs` that exist to the result, and remove their chunks from `missing`."""
        packs = existing_packs(self._given_repository.backend, packs)
        if packs:
            index = ChunkIndex(packs)
            # This index covers all of `self.packs` only if these packs are the first.
            self._index = None if self.packs else index
            self.packs.update((pack.digest, pack) for pack in packs)
            still_missing = index.find(self._manifest.chunks[self.missing]) < 0
            self.missing = self.missing[still_missing]
            self._missing_first_words = self._missing_first_words[still_missing]
