"""Finding where each chunk of one tree is stored. `catalog/locations.py` gives the order of the search."""

from __future__ import annotations

import threading
import time
from collections.abc import Sequence

import numpy as np

from cw_snapshot.storage.backends import layout
from cw_snapshot.storage.catalog import trash
from cw_snapshot.storage.catalog.locations import ChunkSearch
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import ChunkMissingError, ManifestDamagedError
from cw_snapshot.storage.format.chunk_ids import id_hex
from cw_snapshot.storage.format.index import ChunkIndex
from cw_snapshot.storage.format.manifest import Extents, Manifest, ManifestRef
from cw_snapshot.storage.read.read_plan import ChunkTable, chunk_table, find_wrong_length, wanted_chunks


class TreeIndex:
    """Finds a tree's packs when they are first needed. Thread-safe.

    :param index: where chunks are, if the caller knows that already.
    """

    def __init__(
        self, repository: Repository, ref: ManifestRef, manifest: Manifest, index: ChunkIndex | None
    ) -> None:
        self._repository = repository
        self._ref = ref
        self._name = layout.manifest_name(ref.digest)
        self._manifest = manifest
        self._index = index
        self._repository_index: ChunkIndex | None = None
        """The index of the whole repository, once it was needed. `_index` may have only this tree's packs."""
        self._index_lock = threading.RLock()

    def load(self) -> ChunkIndex:
        with self._index_lock:
            if self._index is None:
                self._index = self._find_packs()
            return self._index

    def locate(self, streams: Sequence[Extents], index: ChunkIndex) -> ChunkTable:
        """Return where each chunk of these files and process memories is stored, or raise an error that names
        what is missing.
        """
        ids = self._manifest.chunks
        numbers = wanted_chunks(streams)
        rows = index.find(ids[numbers])
        missing = numbers[rows < 0]
        # If a read of the index has failed, the snapshot may be intact, and must not be marked as bad.
        if len(missing) and index.unread:
            raise index.unread
        if len(missing):
            raise ChunkMissingError(name=self._name, count=len(missing), chunk=id_hex(ids[missing[0]]))

        table = chunk_table(ids, numbers, rows, index)
        for pack in sorted(set(table.pack.tolist())):
            if index.is_lost(pack):
                raise index.unread or self._repository.lost_pack_error(
                    index.packs[pack], index.pack_sizes[pack]
                )
        raw_sizes = np.zeros(len(ids), dtype=np.uint32)
        raw_sizes[table.number] = table.raw
        wrong_chunk = find_wrong_length(streams, numbers, raw_sizes)
        if wrong_chunk is not None:
            what = f"chunk {id_hex(ids[wrong_chunk])} has another length in its pack"
            raise ManifestDamagedError(name=self._name, what=what)
        return table

    def _find_packs(self) -> ChunkIndex:
        """Return an index of the tree's packs. Packs that a prune may delete within the hour are used only if
        there is no other copy. If chunks are missing, return the whole repository's index, which also records
        lost packs and failed reads, so that `locate` can name the cause.
        """
        repository = self._repository
        # By this machine's clock, because to read the store's a reader would have to write.
        soon = time.time() + trash.SHORTEST_GRACE.total_seconds()
        expiring_packs = trash.MarkedPacks(
            repository.backend, repository.cipher, lambda entry: entry.deletable_at < soon
        )
        search = ChunkSearch(repository, self._manifest, expiring_packs)
        # First the stored lists of this tree's packs (its locations), and then, if need be, the index
        # objects.
        search.in_locations(self._ref)
        search.in_index()
        # In a large repository, `in_locations` may have narrowed the search to the tree's folders of packs.
        was_narrowed = search.repository is not repository
        if len(search.missing) and was_narrowed:
            # Try the expiring packs of those folders too, before loading the whole index.
            search = ChunkSearch(search.repository, self._manifest)
            search.in_index()
        if len(search.missing):
            return self._load_repository_index()
        index = search.index()
        index.wider = self._load_repository_index  # called only to find another copy of a damaged chunk
        return index

    def _load_repository_index(self) -> ChunkIndex:
        with self._index_lock:
            if self._repository_index is None:
                self._repository_index = self._repository.load_index()
            return self._repository_index
