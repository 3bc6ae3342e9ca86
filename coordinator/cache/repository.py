"""The repository of a recovery, which can tell nodes where a snapshot is cached."""

from __future__ import annotations

from collections.abc import Mapping

from cw_snapshot.coordinator.cache.read_backend import NearestFirst, Whereabouts
from cw_snapshot.storage.catalog.repository import Repository


class CachedRepository(Repository):
    """:param whole: by snapshot, for those that can be read without the store's index."""

    def __init__(self, backend: NearestFirst, opened: Repository, whole: Mapping[str, Whereabouts]) -> None:
        super().__init__(backend, opened.config, opened.opened_by)
        self._whole, self._others = dict(whole), backend.where

    def whereabouts(self, snapshot: str) -> Whereabouts:
        return self._whole.get(snapshot, self._others)

    def trust_store(self, snapshot: str) -> bool:
        """From now on, find a durable snapshot's chunks by the store's index. The cached one has no copy
        there, and may name packs that a prune has replaced. Returns whether that is a change."""
        return self._whole.pop(snapshot, None) is not None
