"""Reading all index objects of a repository with the memory for a few of them."""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import cache

import numpy as np

from cw_snapshot.storage.catalog.pack_catalog import OnDamage
from cw_snapshot.storage.catalog.repository import Repository
from cw_snapshot.storage.errors import IntegrityError
from cw_snapshot.storage.format.index import ChunkIndex, IndexedPack

_FOOTERS_AT_ONCE = 1024


class IndexPass:
    """Yields every indexed pack once, in batches. If an index object is damaged, the packs that no other one
    lists follow, read from their footers.

    :param on_damage: called with the error of each damaged index object.
    """

    def __init__(self, repository: Repository, on_damage: OnDamage) -> None:
        self._repository = repository
        self._on_damage = on_damage
        self._seen: set[str] = set()

    def __iter__(self) -> Iterator[list[IndexedPack]]:
        damage: list[IntegrityError] = []
        for packs in self._repository.iter_indexes(damage.append):
            yield self._new(packs)
        for error in damage:
            self._on_damage(error)
        unindexed = list(self.unseen().items()) if damage else []
        for start in range(0, len(unindexed), _FOOTERS_AT_ONCE):
            sizes = dict(unindexed[start : start + _FOOTERS_AT_ONCE])
            packs, _ = self._repository.read_footers(sizes)
            yield self._new(packs)

    def unseen(self) -> dict[str, int]:
        """List the store's packs, and return the size of each that has not been yielded, by digest."""
        return {
            digest: size for digest, size in self._repository.list_packs().items() if digest not in self._seen
        }

    def _new(self, packs: Sequence[IndexedPack]) -> list[IndexedPack]:
        """Return those of `packs` that have not been yielded yet, and note them as yielded."""
        new_packs = {pack.digest: pack for pack in packs if pack.digest not in self._seen}
        self._seen.update(new_packs)
        return list(new_packs.values())


def detached(pack: IndexedPack) -> IndexedPack:
    """Return `pack` with a copy of its entries, so that the object that they came from can be freed."""
    return replace(pack, entries=pack.entries.copy())


def index_for_reading(repository: Repository, packs: Sequence[IndexedPack]) -> ChunkIndex:
    """Return an index of `packs`, in their order. When a reader meets a damaged chunk, the repository is
    searched once for other copies of these packs' chunks.
    """
    lock = threading.Lock()

    @cache
    def search() -> ChunkIndex:
        index = ChunkIndex(packs)
        holders: list[IndexedPack] = []
        for batch in IndexPass(repository, lambda _: None):
            holders += (detached(pack) for pack in batch if np.any(index.find(pack.entries["id"]) >= 0))
        return ChunkIndex(holders)

    def wider() -> ChunkIndex:
        with lock:  # `cache` alone would let several threads search at once
            return search()

    packs_index = ChunkIndex(packs)
    packs_index.wider = wider
    return packs_index
