"""The repository of a recovery, which can tell nodes where a snapshot is cached."""

from __future__ import annotations

from collections.abc import Mapping

from cw_snapshot.coordinator.cache.read_backend import CacheLocations, NearestFirstBackend
from cw_snapshot.storage.catalog.repository import Repository


class CachedRepository(Repository):
    """:param whole: by snapshot, for those that can be read without the store's index."""

    def __init__(
        self, backend: NearestFirstBackend, opened: Repository, whole: Mapping[str, CacheLocations]
    ) -> None:
        super().__init__(backend, opened.config, opened.opened_by)
        self._whole, self._others = dict(whole), backend.where

    def cache_locations(self, snapshot: str) -> CacheLocations:
        return self._whole.get(snapshot, self._others)

    def use_store_index(self, snapshot: str) -> bool:
        """From now on, find a durable snapshot's chunks by the store's index. The cached one has no copy
        there, and may name packs that a prune has replaced. Returns whether that is a change."""
        return self._whole.pop(snapshot, None) is not None
