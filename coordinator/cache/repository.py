"""The repository that a recovery restores from: it can also tell each node which caches hold a snapshot's
objects.
"""

from __future__ import annotations

from collections.abc import Mapping

from cw_snapshot.coordinator.cache.read_backend import CacheLocations, NearestFirstBackend
from cw_snapshot.storage.catalog.repository import Repository


class CachedRepository(Repository):
    """A repository that also knows which nodes cache each snapshot.

    :param whole: by snapshot id, which nodes cache each of the snapshot's objects. It lists only the
        snapshots whose chunks can be found through an index in the caches, without the store's index.
    """

    def __init__(
        self, backend: NearestFirstBackend, opened: Repository, whole: Mapping[str, CacheLocations]
    ) -> None:
        super().__init__(backend, opened.config, opened.opened_by)
        self._whole, self._others = dict(whole), backend.where

    def cache_locations(self, snapshot: str) -> CacheLocations:
        return self._whole.get(snapshot, self._others)

    def use_store_index(self, snapshot: str) -> bool:
        """From now on, find a durable snapshot's chunks through the store's chunk index instead of the one in
        the nodes' caches. Return False if that was so already.

        The cached index has no copy in the store, and may name packs that a prune has replaced.
        """
        return self._whole.pop(snapshot, None) is not None
